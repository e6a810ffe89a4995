"""The manual in Chinese says what the English one says: same sections, code, tables, names, figures and links.

A failure names the page and the section whose translation is missing or out of date. Correct it in `docs/zh`, or
in `README.zh.md`.
"""

import os
import re
from difflib import SequenceMatcher
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import pytest

from _docs import DOCS, ROOT

CHINESE = DOCS / "zh"
TRANSLATED = [
    DOCS / "index.md",
    *(page for folder in ("start", "concepts", "guide") for page in sorted((DOCS / folder).glob("*.md"))),
    *(
        DOCS / "operations" / f"{name}.md"
        for name in (
            "deploy",
            "proxy",
            "machines",
            "containers",
            "security",
            "grow",
            "postgresql",
            "edge-sites",
            "backup",
            "records",
            "recovery",
            "monitoring",
            "dashboard",
            "troubleshooting",
        )
    ),
    DOCS / "reference" / "performance.md",
]
PAGES = {page: CHINESE / page.relative_to(DOCS) for page in TRANSLATED}
README, README_ZH = ROOT / "README.md", ROOT / "README.zh.md"
FENCE = re.compile(r"^( *)```.*?^\1```$", flags=re.DOTALL | re.MULTILINE)
# Each rejected term, as a regular expression, with the term that the manual uses.
REJECTED_TERMS = {
    "[Ll]eader": "领导者",
    "[Ff]encing token|防护令牌": "栅栏令牌",
    "recipe": "协调组件",
    "运维状态": "状态数据的管理",
    "陌生人": "未经授权的访问者",
    "几毫秒": "毫秒级",
    "临时节点": "临时 znode",
    "顺序节点": "顺序 znode",
    "已存储的?响应": "保存的响应",
    "处理中的?请求": "进行中的请求",
    "带键的函数": "带键函数",
    "滚动发布": "滚动部署",
}


class Section(NamedTuple):
    """A heading with its text up to the next one."""

    title: str
    level: int
    code: tuple[str, ...]
    tables: tuple[tuple[frozenset[str], ...], ...]
    """For each table the names in the first cell of each row."""
    names: frozenset[str]
    figures: frozenset[str]
    links: frozenset[str]


def without_comments(block: str, *, outputs: bool) -> str:
    """The lines of a code block as they run, and with `outputs` what stands behind a `print`."""
    return "\n".join(
        line if outputs and "print(" in line else re.sub(r"(^|\s+)#(?!!).*$", "", line) for line in block.splitlines()
    )


def names_in(text: str) -> frozenset[str]:
    """What stands between backticks, which no translation changes."""
    return frozenset(re.findall(r"`([^`]+)`", " ".join(text.split())))


def figures_in(text: str) -> frozenset[str]:
    """The numbers in the text, without those in names, links and list markers."""
    text = re.sub(r"`[^`]+`|\]\([^)]*\)|^\d+\. ", "", text, flags=re.MULTILINE)
    return frozenset(re.findall(r"\d[\d,.:^-]*\d|\d", text))


def links_in(text: str, page: Path) -> frozenset[str]:
    """The names of the linked pages of this repository, without this one and the README, which link the languages."""
    linked = {Path(target).name for target in re.findall(r"\]\(([^)#:]+\.md)", text)}
    return frozenset(linked - {page.name, "README.md", "README.zh.md"})


def sections(page: Path) -> list[Section]:
    """The page, cut at its headings."""
    code: list[str] = []

    def keep(fence: re.Match[str]) -> str:
        code.append(without_comments(fence[0], outputs=page.parent != ROOT))  # the README explains there instead
        return f"\x00{len(code) - 1}\x00"

    found = []
    for part in re.split(r"^(?=#+ )", FENCE.sub(keep, page.read_text()), flags=re.MULTILINE)[1:]:
        heading, _, body = part.partition("\n")
        level, title = heading.split(" ", 1)
        tables = tuple(
            tuple(names_in(row.split(" | ")[0]) for row in table.splitlines())
            for table in re.findall(r"(?:^\|.*\n)+", body + "\n", flags=re.MULTILINE)
        )
        blocks = tuple(code[int(number)] for number in re.findall("\x00(\\d+)\x00", body))
        body = re.sub("\x00\\d+\x00", "", body)
        found.append(Section(title, len(level), blocks, tables, names_in(body), figures_in(body), links_in(body, page)))
    return found


def differences(english: Path, chinese: Path) -> list[str]:
    """One line for each section that is missing in a language, and for each thing that differs in a translated one."""
    found = []
    ours = sections(english)
    theirs = sections(chinese)
    matcher = SequenceMatcher(
        None, [section[1:] for section in ours], [section[1:] for section in theirs], autojunk=False
    )
    for tag, start, end, their_start, their_end in matcher.get_opcodes():
        if tag == "equal":
            continue
        for one, other in zip_longest(ours[start:end], theirs[their_start:their_end]):
            if other is None:
                found.append(f"section {one.title!r} has no translation")
            elif one is None:
                found.append(f"section {other.title!r} is in Chinese only")
            else:
                found += [f"section {one.title!r} ({other.title!r}): {what}" for what in unlike(one, other)]
    return found


def unlike(english: Section, chinese: Section) -> list[str]:
    """What a section and its translation do not have in common."""
    found = [
        f"other {field}" for field in ("level", "code", "tables") if getattr(english, field) != getattr(chinese, field)
    ]
    for field in ("names", "figures", "links"):
        one, other = getattr(english, field), getattr(chinese, field)
        if one != other:
            found.append(f"{field} only in English {sorted(one - other)}, only in Chinese {sorted(other - one)}")
    return found


@pytest.mark.parametrize("english", [README, *PAGES], ids=lambda page: page.stem)
def test_a_page_says_the_same_in_chinese(english: Path) -> None:
    """Each page has a translation with the same sections in the same order."""
    chinese = README_ZH if english == README else PAGES[english]
    assert chinese.exists(), f"{english.relative_to(ROOT)} has no translation {chinese.relative_to(ROOT)}"
    found = differences(english, chinese)
    assert not found, "\n".join([f"{chinese.relative_to(ROOT)} is out of date:", *found])


def test_every_page_uses_the_same_terms() -> None:
    """No rejected term appears outside of code, link targets, and an English word in parentheses after its translation."""
    found = []
    for page in (README_ZH, *PAGES.values()):
        prose = re.sub(r"`[^`]+`|\]\([^)]*\)|<!--.*?-->|\uff08[a-z ]+\uff09", "", FENCE.sub("", page.read_text()))
        for rejected, term in REJECTED_TERMS.items():
            found += [f"{page.relative_to(ROOT)}: write {term} for {word}" for word in re.findall(rejected, prose)]
    assert not found, "\n".join(found)


def test_the_languages_link_to_each_other() -> None:
    """The two READMEs do, and no Chinese page is left without an English page."""
    assert "](README.zh.md)" in README.read_text().split("\n## ")[0]
    assert README_ZH.read_text().splitlines()[2] == "[English](README.md)"
    assert set(CHINESE.rglob("*.md")) == set(PAGES.values())


@pytest.mark.parametrize("english", PAGES, ids=lambda page: page.stem)
def test_a_chinese_page_links_to_chinese_pages(english: Path) -> None:
    """It starts with a link to the English page, and otherwise links to translations where they exist."""
    chinese = PAGES[english]
    text = chinese.read_text()
    assert text.splitlines()[2].startswith(f"[English]({os.path.relpath(english, chinese.parent)})")
    linked = [(chinese.parent / target).resolve() for target in re.findall(r"\]\(([^)#:]+\.md)", text)]
    assert [page for page in linked if page in PAGES] == [english]


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("waits 5 s", "waits 6 s", "section 'Use' ('用法'): figures only in English ['6'], only in Chinese ['5']"),
        ("`take`", "`get`", "section 'Use' ('用法'): names only in English ['get'], only in Chinese ['take']"),
        ("f(1)", "f(2)", "section 'Use' ('用法'): other code"),
        ("# 7", "# 8", "section 'Use' ('用法'): other code"),
        ("| `b` |", "| b |", "section 'Use' ('用法'): other tables"),
        ("take`", "take`[](a.md)", "section 'Use' ('用法'): links only in English ['a.md'], only in Chinese []"),
        ("## End", "### End", "section 'End' ('结尾'): other level"),
        ("## Use", "## New\n\n`set`\n\n## Use", "section 'New' has no translation"),
        ("## End\n", "", "section '结尾' is in Chinese only"),
    ],
)
def test_a_change_of_one_page_is_told_with_its_section(old: str, new: str, told: str, tmp_path: Path) -> None:
    """The next engineer reads in the failure what to translate."""
    text = "# Page\n\n## Use\n\n`take` waits 5 s.\n\n```python\nf(1)  # one\nprint(g())  # 7\n```\n\n| `b` | x |\n\n`b`\n\n## End\n"
    english, chinese = tmp_path / "en.md", tmp_path / "zh.md"
    english.write_text(text)
    chinese.write_text(
        text.replace("waits", "等待").replace("one", "一").replace("## Use", "## 用法").replace("## End", "## 结尾")
    )
    assert differences(english, chinese) == []
    english.write_text(text.replace(old, new))
    assert told in differences(english, chinese)
