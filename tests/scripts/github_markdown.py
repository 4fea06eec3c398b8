"""A Markdown extension for `make site`, so that pages which are written for GitHub work in the site too."""

import os
import re
from xml.etree.ElementTree import Element

from markdown import Markdown
from markdown.extensions import Extension
from markdown.treeprocessors import Treeprocessor
from markdown.util import AtomicString

# A link that leaves docs/, from a page in one of its folders.
SOURCE_LINK = re.compile(r"\.\./\.\./(.*)")
# After the inline syntax is parsed, and before links are resolved.
PRIORITY = 15


class GitHubTree(Treeprocessor):  # type: ignore[misc]
    def run(self, root: Element) -> None:
        for code in root.findall(".//td/code"):
            code.text = AtomicString((code.text or "").replace("\\|", "|"))
        for link in root.iter("a"):
            if source := SOURCE_LINK.fullmatch(link.get("href", "")):
                if base := os.environ.get("SOURCE_URL"):
                    link.set("href", f"{base.rstrip('/')}/{source[1]}")
                else:
                    link.tag, link.attrib = "span", {}


class GitHubMarkdown(Extension):  # type: ignore[misc]
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.treeprocessors.register(GitHubTree(md), "github", PRIORITY)


makeExtension = GitHubMarkdown  # noqa: N816
