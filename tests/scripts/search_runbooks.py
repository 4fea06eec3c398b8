"""Types the notifications of the runbooks into the manual's search, and expects to arrive at their runbook.

    python search_runbooks.py SITE

A reader arrives if one of the first results is the runbook itself, or a section that links to it.
"""

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urljoin, urlsplit

from playwright.sync_api import Page, sync_playwright
from playwright.sync_api import TimeoutError as PlaywrightTimeoutError

from month.promises import RUNBOOKS, anchor_of, runbooks
from use_page import start

# The results that a reader looks at.
FIRST_RESULTS = 3
# A search without a result shows no sign of having ended, so it takes this long.
SEARCH_MILLISECONDS = 20_000
NOTIFICATION = re.compile(r"^(?:WARNING|CRITICAL): (\w+) for .*\n(.*)\nNext step: (.*)$", re.MULTILINE)
# Returns the targets of the links between a heading and the next one.
LINKS_OF_SECTION = """(id) => {
    const links = [];
    let next = document.getElementById(id)?.nextElementSibling;
    for (; next && !/^H\\d$/.test(next.tagName); next = next.nextElementSibling) {
        links.push(...[...next.querySelectorAll("a")].map((link) => link.href));
    }
    return links;
}"""


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing."""


@dataclass
class Search:
    runbook: str
    part: str
    query: str


def searches() -> Iterator[Search]:
    for title, runbook in runbooks(RUNBOOKS.read_text(encoding="utf-8")).items():
        for name, cause, next_step in NOTIFICATION.findall(runbook):
            yield Search(title, f"the name {name}", name)
            yield Search(title, "its cause", cause)
            yield Search(title, "its next step", next_step)


def first_results(page: Page, site: str, query: str) -> list[str]:
    page.goto(site)
    page.locator(".md-search__button").click()
    page.get_by_role("combobox").fill(query)

    results = page.locator("ol li a[href*='?h=']")
    with suppress(PlaywrightTimeoutError):
        results.first.wait_for(timeout=SEARCH_MILLISECONDS)

    return [urljoin(site, result.get_attribute("href")) for result in results.all()[:FIRST_RESULTS]]


def is_runbook(url: str, title: str) -> bool:
    parts = urlsplit(url)
    return parts.path == "/operate/runbooks/" and parts.fragment == anchor_of(title)


def leads_to_runbook(page: Page, result: str, title: str) -> bool:
    if is_runbook(result, title):
        return True

    page.goto(result)
    return any(is_runbook(link, title) for link in page.evaluate(LINKS_OF_SECTION, urlsplit(result).fragment))


def main(folder: str) -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    site = f"http://127.0.0.1:{server.server_port}/"
    verdicts = []

    with sync_playwright() as playwright:
        page = start(playwright).new_page()

        for search in searches():
            results = first_results(page, site, search.query)
            verdicts.append(any(leads_to_runbook(page, result, search.runbook) for result in results))
            print(f"{'ok' if verdicts[-1] else 'MISSED':7}{search.runbook:30}{search.part}", flush=True)

    if not verdicts or not all(verdicts):
        sys.exit(f"only {sum(verdicts)} of {len(verdicts)} searches lead to their runbook")


if __name__ == "__main__":
    main(sys.argv[1])
