"""Unusual requests get a result or a client error, and never a 500."""

import json

NUL, SURROGATE = "\x00", "\ud800"


def test_an_invalid_form_gets_422_with_the_name_of_its_field(client, ann):
    headers = {"Authorization": f"Token {ann.token}", "Content-Type": "application/json"}
    article = ann.publish("A")
    for path, name, fields in [
        ("/user", "user", ["username", "email", "password", "bio", "image"]),
        (article, "article", ["title", "description", "body", "tagList"]),
    ]:
        for field in fields:
            for value in (SURROGATE * 8, "x" * 40_001, 5, [SURROGATE]):
                response = client.put(path, content=json.dumps({name: {field: value}}), headers=headers)
                assert (response.status_code, list(response.json()["errors"])) == (422, [field])
    for content in ("", "{", "[]", '{"user": null}'):
        assert client.put("/user", content=content, headers=headers).status_code == 422
    assert ann.request("PUT", "/user", user={"username": ".."}).status_code == 422  # no URL could name it


def test_the_largest_article_is_saved_unchanged(ann):
    article = ann.publish(NUL * 300, [NUL * 39 + str(number) for number in range(10)], NUL * 40_000)
    assert ann.get(article)["article"]["body"] == NUL * 40_000
    assert len(ann.get("/tags")["tags"]) == 10
    assert ann.get(ann.publish("你好 / 🙂?"))["article"]["title"] == "你好 / 🙂?"


def test_odd_paths_and_queries_find_nothing(ann):
    article = ann.publish("A", ["tea"])
    for text in ("%00", "%ED%A0%80", "x" * 5000):
        assert ann.request("GET", f"/articles/{text}").status_code == 404
        assert ann.request("GET", f"/profiles/{text}").status_code == 404
        for name in ("tag", "author", "favorited"):
            assert ann.get(f"/articles?{name}={text}")["articles"] == []
    assert ann.request("DELETE", f"{article}/comments/{10**30}").status_code == 404
    assert ann.get(f"/articles?tag=tea&offset={10**30}") == {"articles": [], "articlesCount": 1}
    for query in ("limit=0", "limit=101", "offset=-1", "offset=x"):
        assert ann.request("GET", f"/articles?{query}").status_code == 422


def test_a_front_end_on_another_origin_can_call_the_api(client):
    origin = {"Origin": "http://localhost:4200"}
    wanted = {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "authorization,content-type"}
    assert client.options("/user", headers=origin | wanted).status_code == 200
    assert client.get("/user", headers=origin).headers["Access-Control-Allow-Origin"] == "*"
