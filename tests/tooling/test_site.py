"""The manual builds as a site without a warning, and its navigation and its start page lead to every page."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = {str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").glob("*/*.md")}


def test_the_site_builds_and_shows_pages_as_github_does() -> None:
    built = subprocess.run(["make", "site"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stdout + built.stderr
    pages = {page: (ROOT / "target/site" / page.removesuffix(".md") / "index.html").read_text() for page in PAGES}
    assert "&lt;|python_tag|&gt;" in pages["reference/tool-calling.md"]
    for page, html in pages.items():
        # Python-Markdown leaves a list, a table or a code block as text if it is not set apart or indented by four.
        assert not re.search(r"<p>(?:(?!</p>).)*?(?:\n *(?:- |\d\. |\|)|```)", html, re.DOTALL), page
        assert not re.search(r'href="(?:\.\./){3}', html), f"{page} has a link that leaves the site"


def test_the_navigation_and_the_start_page_have_every_page() -> None:
    for index in ("zensical.toml", "docs/README.md"):
        assert set(re.findall(r'["(](\w+/[\w-]+\.md)', (ROOT / index).read_text())) == PAGES, index
