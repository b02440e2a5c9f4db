"""How values are shown, and keys with a TTL."""

from .test_keys import append, draft, lease_of, open_key


def message(**fields):
    """Encodes short protobuf fields, from `f1=b"…"`."""
    return b"".join(bytes([int(name[1:]) * 8 + 2, len(value)]) + value for name, value in fields.items())


def test_json_is_formatted_without_a_change(page, cluster):
    cluster.set("values/json", stored := '{"id":12345678901234567890,"hosts":["a","b"]}')
    open_key(page, "values/json")
    page.wait_for_text(".reader", '{\n  "id": 12345678901234567890,\n')
    page.review("value-json")
    page.press("Edit")
    assert draft(page) == stored and "Discard" not in page.text(".editor")
    append(page, " ")
    page.wait_for_text(".editor", "Discard")


def test_yaml_is_highlighted_and_wraps(page, cluster):
    stored = f"# shop\ndb:\n  port: 5432 # default\n  note: {'long words ' * 300}\nrun: |\n  not: a name\nhosts:\n- id: a\n"
    cluster.set("values/yaml", stored)
    open_key(page, "values/yaml")
    assert page.texts(".colors .token-name") == ["db", "port", "note", "run", "hosts", "id"]
    assert page.text(".colors .lines > div") == stored
    area, colors = page.find("textarea").get_property, page.find(".colors").get_property
    assert (area("scrollWidth"), area("scrollHeight")) == (area("clientWidth"), colors("scrollHeight"))
    page.review("value-yaml")


def test_a_kubernetes_object_is_decoded(page, cluster):
    pod = message(f1=message(f1=b"web-0", f3=b"shop"), f2=message(f2=message(f1=b"web", f2=b"nginx:1.27")) + b"\x20\x1e")
    cluster.set("values/pod", stored := b"k8s\0" + message(f1=message(f1=b"v1", f2=b"Pod"), f2=pod))
    open_key(page, "values/pod")
    page.wait_for_text(".editor-status", "Kubernetes Pod shop/web-0")
    assert 'namespace: "shop"\n2:\n  2:\n    1: "web"\n    2: "nginx:1.27"\n  4: 30' in page.text(".reader")
    page.review("value-kubernetes")
    cluster.set("values/pod", stored[:-1])
    page.wait_for_text(".hex:not([hidden])", "6b 38 73 00")


def test_a_key_with_a_ttl(page, cluster):
    page.open("keys/values/banner?new")
    page.type("#ttl", "soon")
    page.press("Create key")
    page.wait_for_text(".pane", "Write a duration")
    page.type("#ttl", "10m")
    page.review("value-ttl")
    page.press("Create key")
    page.wait_for_text(".pane-facts", "Lease")
    lease = f"/v1/leases/{lease_of(cluster, 'values/banner')}"
    assert 600_000 in cluster.http("GET", lease).values()
    cluster.http("DELETE", lease)


def test_crafted_values_do_not_stall_the_page(page, cluster):
    pod = b"k8s\0" + message(f1=message(f1=b"v1", f2=b"Pod"))
    values = {
        "quotes": '["' + '\\"' * 400_000,
        "nested": "[" * 400_000 + "]" * 400_000,
        "lines": "\n" * 800_000,
        "comments": "a: b" + " #" * 4900 + "\u2028",
        "marks": "a" + "\u0301\u0316" * 200_000,
        "directions": "a\u05d0" * 250_000,
        "fields": pod + b"\x12\x80\x80\x30" + b"\x12\x01\xff" * 2**18,
        "d/" * 500 + "deep": "value",
    }
    page.open("keys/crafted/")
    page.script("""window.tasks = [];
        new PerformanceObserver((list) => tasks.push(...list.getEntries())).observe({ type: "longtask" })""")
    for name, value in values.items():
        cluster.set(key := f"crafted/{name}", value)
        open_key(page, key)
        page.settle()
        page.open(f"history/{key}")
        page.press("Diff")
        page.find(".diff")
        page.settle()
        longest_ms = page.script("return Math.max(0, ...tasks.splice(0).map((task) => task.duration))")
        cluster.delete(key)
        assert longest_ms < 2000, (name, longest_ms)
