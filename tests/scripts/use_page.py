"""Uses the page of a coordinator in Chromium as its visitors do, and fails where it does not work.

    python use_page.py API NODE KEY FLEET FOLDER

API and NODE are HOST:PORT: the HTTP interface of the coordinator of a cluster with two nodes, and the HTTP port of one
of them, which has a simulated GPU. KEY is an API key. FLEET is the HTTP interface of a cluster with 16 nodes of eight
GPUs and 24 replicas. Pictures of the page go into FOLDER.
"""

import json
import os
import shutil
import socket
import sys
import urllib.request
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, Playwright, expect, sync_playwright

# Milliseconds that anything may take on a busy machine.
TIMEOUT = 120_000
PHONE, DESKTOP = (320, 640), (1280, 800)
# The browser must ask nobody but the coordinator.
OPTIONS = [
    "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync",
]  # fmt: skip


def start(playwright: Playwright) -> Browser:
    program = os.environ.get("HELIXFLOW_TEST_CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
    if program is None:
        sys.exit(
            "there is no Chromium: install it (`apt-get install chromium`), "
            "or name its program in HELIXFLOW_TEST_CHROMIUM"
        )
    # Chromium refuses to isolate itself as root.
    options = [*OPTIONS, "--no-sandbox"] if os.geteuid() == 0 else OPTIONS
    return playwright.chromium.launch(executable_path=program, args=options)


def heat(node: str) -> None:
    """Lets the sensor of the node's simulated GPU show 60 degrees more."""
    body = json.dumps({"faults": ["lying:60"]}).encode()
    urllib.request.urlopen(urllib.request.Request(f"http://{node}/simulated/simulated-0", body, method="PUT")).close()


def press_tab_until(page: Page, element: str) -> None:
    for _ in range(30):
        if page.evaluate("document.activeElement.id") == element:
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"the key Tab does not lead to {element}")


def ask(page: Page, question: str) -> None:
    press_tab_until(page, "text")
    page.keyboard.type(question)
    page.keyboard.press("Enter")
    expect(page.locator(".user p").last).to_have_text(question)
    expect(page.locator(".assistant").last.locator("p").first).not_to_be_empty()


def look(page: Page, size: tuple[int, int], picture: Path) -> None:
    """Checks on a screen of this size that everybody can see and read the page, and takes a picture."""
    page.set_viewport_size({"width": size[0], "height": size[1]})
    width = page.evaluate("document.scrollingElement.scrollWidth")
    assert width <= size[0], f"{picture.stem}: the page is {width} pixels wide"
    found = Axe().run(page)
    assert found.violations_count == 0, f"{picture.stem}: {found.generate_report()}"
    page.screenshot(path=picture, full_page=True)


def operate(browser: Browser, api: str, node: str, folder: Path) -> None:
    """An operator sees a GPU become hot, and holds a conversation by keyboard."""
    page = browser.new_page(viewport={"width": DESKTOP[0], "height": DESKTOP[1]})
    complaints: list[str] = []
    hosts: set[str] = set()
    page.on("console", lambda message: complaints.append(message.text))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.on("request", lambda request: hosts.add(request.url.split("/")[2]))
    page.goto(f"http://{api}/")
    expect(page.get_by_role("heading", name="Region")).to_have_text(["Region a", "Region b"])
    expect(page.locator(".band")).to_have_text(["cool", "cool"])
    heat(node)
    expect(page.locator(".band").first).to_have_text("critical")
    expect(page.locator("#announcement")).to_contain_text("node-1 simulated-0 is")
    page.emulate_media(color_scheme="dark")
    look(page, DESKTOP, folder / "heat-dark.png")

    page.get_by_role("link", name="Chat").press("Enter")
    expect(page.locator("#model option")).not_to_have_count(0)
    ask(page, "What color is the sky? <b>Answer</b>")
    expect(page.locator("#conversation b")).to_have_count(0)
    expect(page.locator("#send")).to_have_text("Send")
    ask(page, "Tell me a long story about a dragon.")
    press_tab_until(page, "send")
    page.keyboard.press("Enter")
    expect(page.get_by_text("Stopped.")).to_be_visible()
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        look(page, PHONE, folder / f"phone-{scheme}.png")
        look(page, DESKTOP, folder / f"desktop-{scheme}.png")
    assert not complaints, complaints
    assert hosts == {api}, hosts


ANSWER = """## Depth
It is **nine** `m`, *not* <b>ten</b> <img src=x onerror=alert(1)> in snake_case_names.

1. [Chart](https://example.com/a) and [trap](javascript:alert(1))
   - ![picture](https://example.com/b.png)
2. Tide

| port | berth |
|---|--:|
| Vik | 3 |

> Quoted

```html
<script>**plain**</script>
```
"""


def read_an_answer(browser: Browser, api: str, folder: Path) -> None:
    """Reasoning is folded, Markdown is rendered, and HTML stays text."""
    page = browser.new_page()
    deltas = [{"reasoning_content": "The tide <i>is</i> low."}, *({"content": letter} for letter in ANSWER)]
    events = "".join(f"data: {json.dumps({'choices': [{'delta': delta}]})}\n\n" for delta in deltas)
    page.route("**/v1/chat/completions", lambda route: route.fulfill(body=events, content_type="text/event-stream"))
    page.goto(f"http://{api}/#chat")
    expect(page.locator("#model option")).not_to_have_count(0)
    ask(page, "How deep?")
    answer = page.locator(".assistant")
    rendered = {"h4": "Depth", "strong": "nine", "em": "not", "ol ul a": "picture", "td >> nth=1": "3"}
    for selector, text in (rendered | {"blockquote": "Quoted", "pre": "<script>**plain**</script>"}).items():
        expect(answer.locator(selector)).to_have_text(text)
    expect(answer.locator("a")).to_have_count(2)
    expect(answer.locator("b, i, img, script")).to_have_count(0)
    expect(answer.get_by_text("The tide")).to_be_hidden()
    answer.get_by_text("Reasoning").click()
    expect(answer.get_by_text("The tide <i>is</i> low.")).to_be_visible()
    look(page, PHONE, folder / "answer-phone.png")
    look(page, DESKTOP, folder / "answer-desktop.png")


def lose_the_coordinator(browser: Browser, api: str) -> None:
    """Old data is called old, and a hidden page asks for none."""
    page = browser.new_page()
    asked: list[str] = []
    page.on("request", lambda request: asked.append(request.url))
    page.clock.install()
    page.goto(f"http://{api}/")
    expect(page.locator(".gpu")).to_have_count(2)
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
    before = len(asked)
    page.clock.run_for(60_000)
    assert len(asked) == before, asked[before:]

    page.route("**/v1/status", lambda route: route.abort())
    page.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
    expect(page.locator("#freshness")).to_contain_text("No news since then: the coordinator cannot be reached")
    expect(page.locator(".gpu")).to_have_count(2)
    page.unroute("**/v1/status")
    page.clock.run_for(60_000)
    expect(page.locator("#freshness")).to_be_empty()


def visit_with_a_key(browser: Browser, api: str, key: str) -> None:
    """A client chats, and is told why it does not see the cluster."""
    page = browser.new_page(ignore_https_errors=True)
    page.goto(f"https://{api}/#cluster")
    expect(page.locator("#view")).to_contain_text("Only admins see the cluster")
    page.get_by_role("link", name="Chat").click()
    for secret, answer in (("wrong", "is not valid"), (key, "")):
        page.get_by_label("API key").fill(secret)
        page.keyboard.press("Enter")
        expect(page.locator("#access-text")).to_contain_text(answer)
    expect(page.get_by_label("API key")).to_be_hidden()
    ask(page, "What color is the sky?")
    expect(page.locator(".gpu")).to_have_count(0)


def see_a_fleet(browser: Browser, api: str, folder: Path) -> None:
    """A fleet has a row for each node and a cell for each GPU."""
    page = browser.new_page()
    page.goto(f"http://{api}/")
    expect(page.locator(".node")).to_have_count(16)
    expect(page.locator(".cell")).to_have_count(128)
    expect(page.locator(".cell:not(.free)")).to_have_count(24)
    expect(page.locator(".node").first).to_contain_text(socket.gethostname())
    look(page, PHONE, folder / "fleet-phone.png")
    look(page, DESKTOP, folder / "fleet-desktop.png")


def main(api: str, node: str, key: str, fleet: str, folder: str) -> None:
    expect.set_options(timeout=TIMEOUT)
    with sync_playwright() as playwright:
        browser = start(playwright)
        operate(browser, api, node, Path(folder))
        read_an_answer(browser, api, Path(folder))
        lose_the_coordinator(browser, api)
        visit_with_a_key(browser, api, key)
        see_a_fleet(browser, fleet, Path(folder))
        browser.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
