"""Uses the console in Chromium as members and admins do, and fails where it does not work.

    python use_console.py use BINARY DATA_DIR FOLDER API API
    python use_console.py time BINARY DATA_DIR FOLDER API

`use` needs two coordinators with an identity provider, and a hub with owner/good, owner/better and owner/broken. `time`
prints how long each view takes. Pictures go into FOLDER.
"""

import json
import os
import statistics
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from use_page import DESKTOP, PHONE, TIMEOUT, ask, look, start

MARKUP = "<img src=x onerror=alert(1)>"
ANN, BOB = f"ann{MARKUP}@example.com", "bob@example.com"
# Each view with an element that only its data brings.
VIEWS = {
    "cluster": ".node", "charts": ".chart", "models": ".list", "nodes": ".list", "events": ".list",
    "batches": "#view > .empty", "tenants": ".list", "people?days=30": ".chart", "keys": ".intro",
    "usage?days=30": ".figures", "agents": ".card", "chat": "#chat-view:not([hidden]) option",
}  # fmt: skip
# Returns the milliseconds from the beginning of the navigation to the frame after the one that has the element.
UNTIL_SHOWN = """async ([selector, limit]) => {
    const end = performance.now() + limit;
    while (!document.querySelector(selector)) {
        if (performance.now() > end) throw new Error(`${selector} is not shown`);
        await new Promise(requestAnimationFrame);
    }
    await new Promise(requestAnimationFrame);
    return performance.now();
}"""


@dataclass
class Site:
    browser: Browser
    binary: Path
    data_dir: str
    folder: Path
    apis: list[str]
    complaints: list[str] = field(default_factory=list)

    def shell(self, line: str) -> str:
        variables = {"HELIXFLOW_DATA_DIR": self.data_dir, "PATH": f"{self.binary.parent}:{os.environ['PATH']}"}
        result = subprocess.run(
            ["sh", "-c", line], env=os.environ | variables, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, f"{line}: {result.stderr}"
        return result.stdout.strip()

    def open(self, url: str) -> Page:
        page = self.browser.new_page(viewport={"width": DESKTOP[0], "height": DESKTOP[1]})
        page.set_default_timeout(TIMEOUT)
        # The provider's own pages load a font.
        page.route("https://**", lambda route: route.abort())
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("dialog", lambda dialog: self.complaints.append(f"markup has run: {dialog.message}"))
        page.on("console", lambda message: self.complaints.extend([message.text] * ("violates" in message.text)))
        page.goto(url)
        return page

    def sign_in(self, login: str, api: int = 0) -> Page:
        page = self.open(f"http://{self.apis[api]}/#sign-in")
        expect(page.get_by_role("button", name="Sign in with")).to_be_visible()
        if login.startswith(ANN):
            self.look(page, "sign-in")
        press(page.get_by_role("button", name="Sign in with"))

        email, _, groups = login.rpartition("=")
        page.locator("[name=login]").fill(urllib.parse.quote(email))
        page.request.get(urllib.parse.urljoin(page.url, "/membership"), params={"email": email, "groups": groups})
        page.locator("[name=password]").fill("any")
        page.get_by_role("button", name="Sign-in").click()
        page.get_by_role("button", name="Continue").click()
        expect(page.locator("#views a").first).to_be_visible()
        assert "code=" not in page.url
        return page

    def look(self, page: Page, name: str) -> None:
        expect(page.locator("main img, dialog img, #person img")).to_have_count(0)
        page.emulate_media(color_scheme="dark")
        look(page, PHONE, self.folder / f"{name}-phone.png")
        page.emulate_media(color_scheme="light")
        look(page, DESKTOP, self.folder / f"{name}-desktop.png")

    def complete(self, key: str, model: str = "tiny") -> int:
        """Calls the second coordinator as a remote client, and returns the status."""
        body = json.dumps({"model": model, "prompt": "abc " * 40, "max_tokens": 8}).encode()
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json", "Via": "proxy"}
        request = urllib.request.Request(f"http://{self.apis[-1]}/v1/completions", body, headers)
        try:
            return int(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).status)
        except urllib.error.HTTPError as error:
            return error.code


def press(control: Locator) -> None:
    control.focus()
    control.page.keyboard.press("Enter")


def go(page: Page, view: str) -> None:
    press(page.get_by_role("navigation").get_by_role("link", name=view))
    expect(page.locator("#title")).to_have_text(view)
    expect(page.locator("#title")).to_be_focused()
    expect(page.locator("#view[aria-busy]")).to_have_count(0)


def fill(page: Page, button: str, fields: dict[str, str] | None = None) -> Locator:
    press(page.locator("#view").get_by_role("button", name=button).first)
    dialog = page.get_by_role("dialog")
    for name, value in (fields or {}).items():
        dialog.locator(f"[name={name}]").fill(value)
    return dialog


def confirm(dialog: Locator, button: str) -> str:
    """Submits a dialog, and returns the command that it has shown."""
    command: str = dialog.locator(".copyable pre").inner_text()
    press(dialog.get_by_role("button", name=button, exact=True))
    expect(dialog.or_(dialog.page.locator("dialog [role=alert]:not(:empty)"))).not_to_have_count(1)
    assert dialog.count() == 0, dialog.inner_text()
    return command


def row(page: Page, name: str) -> Locator:
    return page.locator("#view tbody tr").filter(has=page.get_by_role("rowheader", name=name)).first


def create_key(page: Page, name: str) -> str:
    dialog = fill(page, "Create a key", {"name": name})
    page.keyboard.press("Enter")
    expect(dialog.locator("pre")).to_contain_text("hfk_")
    key: str = dialog.locator("pre").inner_text()
    page.keyboard.press("Escape")
    expect(row(page, name)).to_be_visible()
    return key


def be_members(site: Site) -> tuple[Page, str]:
    """Two people make keys and call a model. Returns Ann's page and key."""
    stranger = site.sign_in("eve@example.com=sales")
    expect(stranger.locator("#notice")).to_contain_text("is in no group that may use this cluster")
    ann, bob = site.sign_in(f"{ANN}=sales,ml"), site.sign_in(f"{BOB}=ml", api=1)
    expect(ann.locator("#person")).to_have_text(f"{ANN} · member · acme")
    expect(ann.get_by_role("navigation").get_by_role("link")).to_have_count(4)
    expect(ann.get_by_text("You have no keys yet")).to_be_visible()
    keys = [create_key(ann, f"laptop {MARKUP}"), create_key(bob, "of bob")]
    site.look(ann, "keys")
    assert [site.complete(keys[number]) for number in [0, 0, 0, 1, 1, 1, 1, 1]] == [200] * 8
    go(ann, "Chat")
    expect(ann.locator("#model option")).to_have_count(1)
    ann.locator("#text").focus()
    ann.route("**/v1/chat/completions", lambda route: route.continue_(post_data=json.dumps(
        (route.request.post_data_json or {}) | {"max_tokens": 8})))  # fmt: skip
    ask(ann, "abc")
    site.look(ann, "chat")
    go(ann, "My usage")
    expect(row(ann, "tiny").locator("td").first).to_have_text("4")
    expect(row(ann, "laptop").locator("td").first).to_have_text("3")
    expect(ann.locator("#view tbody tr")).to_have_count(3)
    site.look(ann, "usage")
    go(ann, "Coding agents")
    ann.get_by_text("Set up Codex").click()
    expect(ann.get_by_text(f'base_url = "http://{site.apis[0]}/v1"')).to_be_visible()
    site.look(ann, "agents")
    assert "tiny" in site.shell(ann.locator("section .copyable pre").first.inner_text() + " --print")

    # The provider no longer has Bob in the group.
    site.sign_in(f"{BOB}=sales")
    expect(bob.locator("#notice")).to_have_text("Your sign-in has expired or was revoked.")
    assert site.complete(keys[1]) == 401
    return ann, keys[0]


def deploy(site: Site, page: Page, button: str, fields: dict[str, str], submit: str) -> None:
    dialog = fill(page, button, fields)
    expect(dialog.get_by_role("button", name=submit, exact=True)).to_have_count(0)
    press(dialog.get_by_role("button", name="Dry run"))
    expect(dialog.locator(".preview, [role=alert]").filter(visible=True).first).to_contain_text("Result of the dry run")
    site.look(page, submit.lower().replace(" ", "-"))
    site.shell(dialog.locator(".copyable pre").inner_text() + " --dry-run")
    confirm(dialog, submit)


def manage_models(site: Site, page: Page) -> None:
    go(page, "Models")
    dialog = fill(page, "Add a model", {"model": "owner/missing"})
    press(dialog.get_by_role("button", name="Dry run"))
    expect(dialog.get_by_role("alert")).to_contain_text("owner/missing")
    dialog.locator("[name=name]").fill(MARKUP)
    expect(dialog.locator("pre")).to_contain_text(f"--name '{MARKUP}'")
    site.look(page, "refusal")
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Add a model")).to_be_focused()

    deploy(site, page, "Add a model", {"model": "owner/broken", "engine": "vllm"}, "Add")
    expect(row(page, "owner/broken")).to_contain_text("failed attempts")
    deploy(site, page, "Add a model", {"model": "owner/good", "name": "coder", "engine": "vllm"}, "Add")
    expect(row(page, "coder")).to_contain_text("1 of 1")
    site.look(page, "models")
    press(page.get_by_role("link", name="Logs owner/broken"))
    expect(page.locator(".log").first).to_contain_text(f"ValueError: {MARKUP}")
    site.look(page, "logs")
    cancel_a_batch(site, page)

    go(page, "Models")
    confirm(fill(page, "Remove owner/broken"), "Remove")
    expect(row(page, "owner/broken")).to_have_count(0)
    deploy(site, page, "Roll out coder", {"model": "owner/better"}, "Roll out")
    expect(row(page, "owner/better").locator("td").nth(1)).to_have_text("ready")
    confirm(fill(page, "Roll back coder"), "Roll back")
    expect(row(page, "owner/good").locator("td").nth(1)).to_have_text("ready")
    assert "already" in site.shell(confirm(fill(page, "Scale coder", {"replicas": "2"}), "Scale"))
    expect(row(page, "coder")).to_contain_text("2 of 2")


def cancel_a_batch(site: Site, page: Page) -> None:
    """The batch waits for the broken model."""
    body = {"model": "owner/broken", "prompt": "abc"}
    line = json.dumps({"custom_id": "1", "method": "POST", "url": "/v1/completions", "body": body})
    file = f"{site.data_dir}/batch.jsonl"
    Path(file).write_text(line)
    curl = f"curl --silent --fail --noproxy '*' http://{site.apis[0]}/v1"
    upload = json.loads(site.shell(f"{curl}/files -F purpose=batch -F file=@{file}"))
    batch = {"input_file_id": upload["id"], "endpoint": "/v1/completions", "completion_window": "24h"}
    site.shell(f"{curl}/batches --json '{json.dumps(batch)}'")
    go(page, "Batches")
    site.look(page, "batches")
    confirm(fill(page, "Cancel"), "Cancel the batch")
    expect(page.locator("#view tbody")).to_contain_text("cancelled")


def be_an_admin(site: Site, ann: Page, key: str) -> None:
    page = site.sign_in("root@example.com=ml,ops")
    hosts: set[str] = set()
    page.on("request", lambda request: hosts.add(request.url.split("/")[2]))
    manage_models(site, page)
    go(page, "Nodes")
    site.shell(confirm(fill(page, "Drain node-2"), "Drain") + " --dry-run")
    expect(row(page, "node-2")).to_contain_text("drained")
    site.look(page, "nodes")
    site.shell(confirm(fill(page, "Uncordon node-2"), "Uncordon"))

    go(page, "Tenants")
    dialog = fill(page, "Edit the limits of acme for each person", {"requests_per_minute": "1"})
    site.look(page, "limits")
    site.shell(confirm(dialog, "Save"))
    expect(row(page, "acme")).to_contain_text("1 request a minute")
    assert site.complete(key, MARKUP) in [400, 404]
    assert 429 in [site.complete(key, "coder") for _ in range(3)]
    for view in ["Overview", "Tenants", "Events", "Charts", "People"]:
        go(page, view)
        site.look(page, view.lower())
    expect(row(page, BOB).locator("td").nth(1)).to_have_text("5")
    assert MARKUP in confirm(fill(page, f"Revoke {ANN}"), "Revoke")
    ann.reload()
    expect(ann.locator("#title")).to_have_text("Sign in")
    assert site.complete(key) == 401

    actions = json.loads(site.shell("helixflow audit --json"))
    done = {one["action"] for one in actions if one["operator"] == "user root@example.com"}
    assert done == {
        "SignIn", "EditDeployment", "ReadLogs", "CancelAnyBatch", "RemoveModel", "RollBackDeployment", "ScaleModel",
        "SetScheduling", "SetQuotas", "RevokePerson",
    }, done  # fmt: skip
    press(page.locator("#sign-out"))
    expect(page.locator("#sign-out")).to_be_hidden()
    assert hosts == {site.apis[0]}, hosts


def use_a_link(site: Site) -> None:
    """A link works once, and a page of another origin can neither frame the console nor use a session."""
    link = site.shell("helixflow console --name carol")
    page = site.open(link)
    expect(page.locator("#person")).to_have_text("carol · admin · admins")
    assert "link=" not in page.url
    expect(site.open(link).locator("#notice")).to_contain_text("this link is used or has expired")

    console, session = link.split("/#")[0], page.evaluate("localStorage.getItem('helixflow-session')")
    foreign = console.replace("127.0.0.1", "localhost") + "/foreign"
    page.route(foreign, lambda route: route.fulfill(content_type="text/html", body=f"<iframe src={console}></iframe>"))
    page.goto(foreign)
    assert page.frames[1].locator("#views").count() == 0
    request = {"method": "POST", "headers": {"Authorization": f"Bearer {session}"}, "body": '{"name": "coder"}'}
    send = "([url, request]) => fetch(url, request).then(() => 'sent', () => 'refused')"
    assert page.evaluate(send, [f"{console}/console/models/remove", request]) == "refused"
    assert "coder" in site.shell("helixflow model list --served")


def time_views(site: Site) -> None:
    began = time.monotonic()
    page = site.open(site.shell("helixflow console --name user-0 --tenant tenant-0"))
    go(page, "People")
    expect(page.locator(".chart")).to_be_visible(timeout=5 * TIMEOUT)
    print(f"the first sums, after the first sign-in: {time.monotonic() - began:.1f} s")
    for view, selector in VIEWS.items():
        seconds, switches = list[float](), list[float]()
        for _ in range(5):
            page.goto("about:blank")
            page.goto(f"http://{site.apis[0]}/#{view}", wait_until="commit")
            seconds.append(page.evaluate(UNTIL_SHOWN, [f"main :is({selector})", TIMEOUT]) / 1000)
        for _ in range(5):
            page.evaluate("location.hash = 'logs'")
            expect(page.locator("#title")).to_have_text("Engine logs")
            clicked = page.evaluate("view => { location.hash = view; return performance.now(); }", view)
            switches.append((page.evaluate(UNTIL_SHOWN, [f"main :is({selector})", TIMEOUT]) - clicked) / 1000)
        print(f"{view}: {statistics.median(seconds):.2f} s with the page, {statistics.median(switches):.2f} s alone")
        page.screenshot(path=site.folder / f"large-{view.split('?')[0]}.png")
        if view.startswith("people"):
            expect(page.locator(".figures dd").first).to_have_text("1M")


def main(task: str, binary: str, data_dir: str, folder: str, *apis: str) -> None:
    expect.set_options(timeout=TIMEOUT)
    with sync_playwright() as playwright:
        site = Site(start(playwright), Path(binary), data_dir, Path(folder), list(apis))
        if task == "time":
            time_views(site)
        else:
            be_an_admin(site, *be_members(site))
            assert not site.complaints, site.complaints
            use_a_link(site)
        site.browser.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
