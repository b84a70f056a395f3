"""Makes an mdBook project of the pages in `docs`, which are written to be read on GitHub. `.ci/docs` runs this.

    prepare.py FOLDER SOURCE_URL

The table of contents comes from the index, `docs/README.md`. Each of its headings is a part, and each link in a list
item is a page. A link to a file outside the site becomes `SOURCE_URL`, followed by the file's path in the repository.
"""

import os
import re
import shutil
import sys
from pathlib import Path

SITE = Path(__file__).resolve().parent
DOCS = SITE.parent
INDEX = DOCS / "README.md"
PAGES = sorted(DOCS.rglob("*.md"))
IMAGES = [*DOCS.glob("images/*.svg"), *DOCS.glob("images/*.png")]
# The path of a relative link. An anchor may follow it.
LINK_PATH = re.compile(r"(?<=\]\()[^\s:#)]+(?=[#)])")


def title(page: Path) -> str:
    heading = re.search(r"(?m)^# (.+)", page.read_text())
    if not heading:
        sys.exit(f"{page} has no title: start it with a line `# TITLE`")
    return heading[1]


def table_of_contents() -> str:
    lines = ["[Overview](index.md)"]
    unlisted = set(PAGES) - {INDEX}
    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines += ["", line[1:], ""]
        elif item := re.match(r" *- ", line):
            for path in LINK_PATH.findall(line):
                # A page has one place in a book, so a further link to it adds no entry.
                if DOCS / path in unlisted:
                    unlisted.remove(DOCS / path)
                    lines.append(f"{item[0]}[{title(DOCS / path)}]({path})")
    if unlisted:
        names = ", ".join(sorted(str(page.relative_to(DOCS)) for page in unlisted))
        sys.exit(f"these pages are missing from the table of contents; add them to a list in docs/README.md: {names}")
    return "\n".join(lines) + "\n"


def with_site_links(page: Path, source_url: str) -> str:
    def rewrite(link: re.Match[str]) -> str:
        target = (page.parent / link[0]).resolve()
        if target == INDEX:
            return os.path.relpath(DOCS / "index.md", page.parent)
        # What does not exist is code that looks like a link, or a broken link, which the link check reports.
        if target in PAGES or target in IMAGES or not target.exists():
            return link[0]
        return f"{source_url}/{target.relative_to(DOCS.parent).as_posix()}"

    return LINK_PATH.sub(rewrite, page.read_text())


def prepare(project: Path, source_url: str) -> None:
    source = project / "src"
    (source / "images").mkdir(parents=True)
    (source / "SUMMARY.md").write_text(table_of_contents())
    for page in PAGES:
        copy = source / ("index.md" if page == INDEX else page.relative_to(DOCS))
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(with_site_links(page, source_url))
    for image in IMAGES:
        shutil.copy(image, source / "images")
    for name in ("book.toml", "site.css"):
        shutil.copy(SITE / name, project)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    prepare(Path(sys.argv[1]), sys.argv[2])
