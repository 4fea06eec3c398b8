"""Takes the README's picture: the overview of the console, as an admin sees it.

Usage: python -m month.picture SIGN_IN_LINK FILE
"""

import sys

from playwright.sync_api import expect, sync_playwright

from use_page import TIMEOUT, start

# The page draws the course of each temperature from the readings that it has seen.
WATCH_MILLISECONDS = 20_000


def main(link: str, file: str) -> None:
    with sync_playwright() as playwright:
        # The browser does not know the cluster's CA.
        page = start(playwright).new_page(ignore_https_errors=True, viewport={"width": 1280, "height": 800})
        page.goto(link)

        expect(page.get_by_role("link", name="People")).to_be_visible(timeout=TIMEOUT)
        expect(page.locator(".node").first).to_be_visible(timeout=TIMEOUT)

        page.wait_for_timeout(WATCH_MILLISECONDS)
        page.screenshot(path=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
