"""The YAML tab and Apply YAML, with `skiffctl dashboard` and behind `kubectl proxy`."""

import base64
import json

import pytest
from selenium.webdriver import Keys

from .samples import BUSYBOX

EDITOR = "textarea.editor"
ANYWAY = "[value='Save my changes anyway']"
DEPLOYMENT = f"""\
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 0
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: {BUSYBOX}
        imagePullPolicy: Never
        command: [sleep, "3600"]
        env: [{{name: V, value: old}}]
"""
VARIABLES = ".spec.template.spec.containers[0].env[*].value"


@pytest.fixture(params=["skiffctl", "proxy"])
def address(request, admin):
    """The dashboard's address, once for each way to open it."""
    return admin.start_dashboard() if request.param == "skiffctl" else admin.start_kubectl_proxy()


def config_map(name, data="{}", namespace=""):
    place = f"  namespace: {namespace}\n" if namespace else ""
    return f"apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\n{place}data: {data}\n"


def open_yaml(page, admin, kind, address=None):
    page.open_object(admin, kind, "web", "YAML", address)
    if kind == "Secret":
        page.click("[value=Show]")
    page.see("[value=Save]")


def edit(page, old, new):
    """Replaces the first `old` in the editor. Returns the number of the line where it began."""
    [text] = page.texts(EDITOR)
    page.fill(EDITOR, text.replace(old, new, 1))
    return text[: text.index(old)].count("\n") + 1


def see_conflicts(page, *rows):
    """Waits until the question shows exactly these rows: the field, their value and the user's value."""
    cells = [cell for row in rows for cell in row]
    page.until(lambda: [text.strip() for text in page.texts(".conflicts tbody :is(th, td)")] == cells, f"{cells}")


def test_save_asks_before_string_data_overwrites_a_newer_value(page, admin):
    admin.run("create", "secret", "generic", "web", "--from-literal=password=old")
    open_yaml(page, admin, "Secret")
    edit(page, "kind: Secret\n", "kind: Secret\nstringData:\n  password: mine2\n")
    page.see("aside [role=status]", "lost if you reload the page")
    assert "mine2" not in page.run("return JSON.stringify([sessionStorage, localStorage])")

    admin.run("patch", "secret", "web", "-p", '{"stringData": {"password": "rotated"}}')
    page.click("[value=Save]")
    see_conflicts(page, ("data.password", "rotated", "mine2"))
    assert base64.b64decode(admin.field("secret/web", ".data.password")) == b"rotated"

    page.click(ANYWAY)
    page.see("aside [role=status]", "Saved.")
    assert base64.b64decode(admin.field("secret/web", ".data.password")) == b"mine2"


@pytest.mark.main_path
def test_an_answer_covers_only_the_conflicts_that_were_shown(page, admin):
    admin.apply(DEPLOYMENT)
    admin.run("rollout", "pause", "deploy/web")
    open_yaml(page, admin, "Deployment")
    edit(page, "  replicas: 0\n", "  replicas: 1\n")
    edit(page, "value: old", "value: mine")
    edit(page, "revisionHistoryLimit: 10", "revisionHistoryLimit: 11")
    admin.run("scale", "deploy/web", "--replicas=2")
    admin.run("set", "env", "deploy/web", "V=theirs", "OTHER=kept")
    page.see(".outdated", "has changed since you began to edit")

    page.press(Keys.CONTROL, "s")
    replicas = ("spec.replicas", "2", "1")
    variable = ("spec.template.spec.containers[name=web].env[name=V].value", "theirs", "mine")
    see_conflicts(page, replicas, variable)

    admin.run("patch", "deploy/web", "-p", '{"spec": {"revisionHistoryLimit": 99}}')
    page.click(ANYWAY)
    see_conflicts(page, replicas, ("spec.revisionHistoryLimit", "99", "11"), variable)
    assert admin.field("deploy/web", ".spec.replicas") == "2"

    page.click(ANYWAY)
    page.see("aside [role=status]", "Saved.")
    assert admin.field("deploy/web", ".spec['replicas', 'revisionHistoryLimit']") == "1 11"
    assert sorted(admin.field("deploy/web", VARIABLES).split()) == ["kept", "mine"]


def test_the_text_follows_its_object_and_an_edit_survives(page, admin):
    admin.apply(config_map("web", "{color: red, size: small}"))
    open_yaml(page, admin, "ConfigMap")
    admin.run("patch", "configmap/web", "-p", '{"data": {"color": "green"}}')
    page.see(EDITOR, "color: green")
    assert "managedFields" not in page.texts(EDITOR)[0]

    edit(page, "size: small", "size: large")
    page.see("aside [role=status]", "kept while this tab is open")
    admin.run("patch", "configmap/web", "-p", '{"data": {"color": "blue"}}')
    page.run("document.body.classList.add('before')")
    page.reload()
    page.answer(yes=True)
    page.see("body:not(.before)")
    page.see(".outdated", "has changed")
    page.click("[value=Save]")
    page.see("aside [role=status]", "Saved.")
    page.see_no(".outdated", "has changed")
    assert admin.field("configmap/web", ".data['color', 'size']") == "blue large"


def test_an_edit_of_a_deleted_object_creates_it_again(page, admin, address):
    admin.apply(config_map("web", "{size: small}"))
    open_yaml(page, admin, "ConfigMap", address)
    edit(page, "size: small", "size: large")
    admin.run("delete", "configmap/web")
    page.click("[value='Create it again from my edit']")
    page.click("[value=Apply]")
    page.see(".tabs [value=Summary]")
    assert admin.field("configmap/web", ".data.size") == "large"


def test_files_are_blocks_and_save_leaves_their_text_alone(page, admin, address):
    files = {
        "page.html": "<h1>Café 日本</h1>\n<p>line two</p>\n",
        "Makefile": "all:\n\techo done\n",
        "tab-first": "\tone\ntwo\n",
        "indented": "  one\ntwo",
        "spaces": "one \n  \ntwo\n\n\n",
        "windows": "one\r\ntwo\r\n",
        "odd": "a\u2028b\x85c\ufeffd\x1b\n😀\n",
        "manifest": "---\nmetadata:\n  managedFields:\n  - a\n",
        "word": "no",
        "number": "010",
    }
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}, "data": files | {"size": "small"}}
    admin.run("create", "-f", "-", given=json.dumps(manifest))
    open_yaml(page, admin, "ConfigMap", address)
    page.see(EDITOR, "page.html: |\n    <h1>Café 日本</h1>\n    <p>line two</p>\n")
    page.see(EDITOR, "Makefile: |\n    all:\n    \techo done\n")

    page.click("[value=Save]")
    page.see("aside [role=status]", "Nothing changed.")
    edit(page, "size: small", "size: large")
    page.click("[value=Save]")
    page.see("aside [role=status]", "Saved.")
    assert json.loads(admin.run("get", "configmap/web", "-o", "json"))["data"] == files | {"size": "large"}


def test_a_repeated_key_is_refused_with_its_line(page, admin, address):
    admin.apply(DEPLOYMENT)
    admin.run("rollout", "status", "deploy/web")
    open_yaml(page, admin, "Deployment", address)
    policy = "        imagePullPolicy:"
    line = edit(page, policy, f"        env:\n        - name: NEW\n          value: new\n{policy}")
    page.click("[value=Save]")
    page.see("aside .error", f'line {line}: key "env" is repeated')
    assert admin.field("deploy/web", VARIABLES) == "old"

    page.click("#apply")
    page.see("aside h1", "Apply YAML")
    page.fill(EDITOR, config_map("first") + config_map("second"))
    page.click("[value=Apply]")
    page.see("aside", 'line 6: key "apiVersion" is repeated; put a line with --- between two manifests')
    assert admin.run("get", "configmap", "first", "second", "--ignore-not-found") == ""


@pytest.mark.main_path
def test_a_dry_run_waits_for_the_namespace_of_the_same_text(page, admin, address):
    shop = f"{admin.namespace}-shop"
    namespace = f"apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {shop}\n"
    deployment = DEPLOYMENT.replace("  name: web\n", f"  name: web\n  namespace: {shop}\n", 1)
    text = "---\n".join([namespace, config_map("web", namespace=shop), deployment])
    page.open(address)
    page.click("#apply")
    page.fill(EDITOR, text + "---\n" + config_map("lost", namespace="missing"))
    page.click("[value='Dry run']")
    page.see("aside [role=status]", "1 of 2 objects valid, and 2 more could not be checked yet")
    page.see(".result[data-state=Unchecked]", f"It needs Namespace {shop}")
    page.see(".result[data-state=Failed]", '"missing" not found')
    assert admin.run("get", "namespace", shop, "--ignore-not-found") == ""

    page.fill(EDITOR, text)
    page.click("[value=Apply]")
    page.see("aside [role=status]", "3 of 3 objects applied.")
    page.see_no("#drafts")
    admin.run("get", "-n", shop, "configmap/web", "deploy/web")
    admin.run("delete", "namespace", shop, "--wait=false")


def test_save_behind_a_proxy_overwrites_no_newer_version(page, admin):
    admin.apply(config_map("web", "{size: small}"))
    open_yaml(page, admin, "ConfigMap", admin.start_kubectl_proxy())
    edit(page, "size: small", "size: mine")
    admin.run("patch", "configmap/web", "-p", '{"data": {"size": "theirs"}}')
    page.click("[value=Save]")
    page.see("aside .error", "Somebody else changed this object")

    edit(page, "  resourceVersion:", "  # resourceVersion:")
    page.click("[value=Save]")
    page.see("aside .error", "Keep resourceVersion")
    assert admin.field("configmap/web", ".data.size") == "theirs"

    page.click("[value=Reload]")
    page.answer(yes=False)
    page.see(EDITOR, "size: mine")
    page.click("[value=Reload]")
    page.answer(yes=True)
    page.see(EDITOR, "size: theirs")
