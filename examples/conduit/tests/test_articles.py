"""Articles, their lists, favorites and comments."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

from conduit import app
from conduit.routers import articles
from conduit.tables import comments, favorites


def page(user, path):
    """Return the titles of a page, and the total."""
    found = user.get(path)
    return [article["title"] for article in found["articles"]], found["articlesCount"]


def test_lists_are_filtered_and_paged_newest_first(ann, bob):
    first, _, third = ann.publish("A", ["tea", "tea"]), bob.publish("B", ["tea", "jam"]), ann.publish("C")
    for article in (first, third):
        bob.request("POST", f"{article}/favorite")
    assert page(ann, "/articles") == (["C", "B", "A"], 3)
    assert page(ann, "/articles?limit=1&offset=1") == (["B"], 3)
    assert page(ann, "/articles?tag=tea") == (["B", "A"], 2)
    assert page(ann, "/articles?author=ann") == (["C", "A"], 2)
    assert page(ann, "/articles?favorited=bob") == (["C", "A"], 2)
    assert page(ann, "/articles?favorited=bob&author=ann&tag=tea") == (["A"], 1)
    for query in ("tag=te", "author=nobody", "favorited=nobody", "favorited=ann"):
        assert page(ann, f"/articles?{query}") == ([], 0)
    assert ann.get("/tags") == {"tags": ["tea", "jam"]}


def test_the_feed_has_the_articles_of_followed_authors(client, ann, bob):
    ann.publish("A")
    bob.publish("B")
    assert bob.request("POST", "/profiles/ann/follow").json()["profile"]["following"]
    assert not client.get("/profiles/ann").json()["profile"]["following"]
    ann.request("PUT", "/user", user={"username": "anna"})
    [article] = bob.get("/articles/feed")["articles"]
    assert article["author"] == {"username": "anna", "bio": None, "image": None, "following": True}
    assert not bob.request("DELETE", "/profiles/anna/follow").json()["profile"]["following"]
    assert page(bob, "/articles/feed") == ([], 0)


def test_a_favorite_counts_once_for_each_user(ann, bob):
    article = ann.publish("A")
    ann.publish("B")
    responses = [user.request("POST", f"{article}/favorite").json()["article"] for user in (ann, bob, bob)]
    assert [response["favoritesCount"] for response in responses] == [1, 2, 2]
    assert ann.request("DELETE", f"{article}/favorite").json()["article"]["favoritesCount"] == 1
    for user, likes in ((ann, False), (bob, True)):
        listed = user.get("/articles")["articles"]
        assert [(item["favorited"], item["favoritesCount"]) for item in listed] == [(False, 0), (likes, 1)]


def test_a_new_title_moves_an_article_with_its_comments(ann, bob):
    old = ann.publish("Old title", ["tea"])
    bob.comment(old)
    edited = ann.request("PUT", old, article={"title": "New title"}).json()["article"]
    assert edited["slug"].startswith("new-title-")
    assert (edited["body"], edited["tagList"]) == ("Text", ["tea"])
    assert len(bob.get(f"/articles/{edited['slug']}/comments")["comments"]) == 1
    assert bob.request("GET", old).status_code == 404


def test_only_the_author_changes_an_article_or_a_comment(client, ann, bob):
    article = ann.publish("A")
    comment = f"{article}/comments/{bob.comment(article).json()['comment']['id']}"
    assert client.delete(article).status_code == 401
    assert bob.request("PUT", article, article={"body": "Mine"}).status_code == 403
    assert bob.request("DELETE", article).status_code == 403
    assert ann.request("DELETE", comment).status_code == 403
    assert [bob.request("DELETE", comment).status_code for _ in range(2)] == [204, 404]


def test_concurrent_comments_get_distinct_numbers(ann):
    article = ann.publish("A")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(ann.comment, [article] * 4))
    assert [comment["id"] for comment in ann.get(f"{article}/comments")["comments"]] == [4, 3, 2, 1]


def test_a_deleted_article_leaves_no_comment_or_favorite(ann, bob, monkeypatch):
    monkeypatch.setattr(articles, "DELETE_BATCH", 1)
    deleted, kept = ann.publish("A"), ann.publish("B")
    for article in (deleted, deleted, kept):
        bob.comment(article)
        bob.request("POST", f"{article}/favorite")
    with ThreadPoolExecutor(3) as pool:
        deletion = pool.submit(ann.request, "DELETE", deleted)
        racing = [pool.submit(ann.comment, deleted), pool.submit(ann.request, "POST", f"{deleted}/favorite")]
    assert deletion.result().status_code == 204
    assert {request.result().status_code for request in racing} <= {200, 404}
    asyncio.run(app.run_calls())
    assert (comments.blocking.count(), favorites.blocking.count()) == (1, 1)
    assert page(bob, "/articles?favorited=bob") == (["B"], 1)


def test_a_write_is_refused_before_a_list_gets_too_long(ann, bob, monkeypatch):
    for limit in ("profiles.FOLLOWS_MAX", "articles.FAVORITES_MAX", "comments.COMMENTS_MAX"):
        monkeypatch.setattr(f"conduit.routers.{limit}", 1)
    first, second = ann.publish("A"), bob.publish("B")
    for paths in (["/profiles/ann/follow", "/profiles/bob/follow"], [f"{first}/favorite", f"{second}/favorite"]):
        assert [bob.request("POST", path).status_code for path in paths * 2] == [200, 422, 200, 422]
    assert page(bob, "/articles/feed") == page(bob, "/articles?favorited=bob") == (["A"], 1)
    assert [bob.comment(article).status_code for article in (first, first, second)] == [200, 422, 200]
