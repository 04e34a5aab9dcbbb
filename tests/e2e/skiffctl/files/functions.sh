# shellcheck shell=sh
# Functions for the rows of ../lines.txt.

# Time-outs: one that must not expire, and one that a row waits for.
export LONG="$((60 * ${TEST_SLOWDOWN:-1}))s" SHORT="$((3 * ${TEST_SLOWDOWN:-1}))s"

# The client under test.
k() { eval "timeout $LONG $CLIENT"' "$@"'; }

# map NAME TIER DATA [NAMESPACE]: prints a ConfigMap.
map() {
    printf -- '---\napiVersion: v1\nkind: ConfigMap\ndata: {%s}\n' "$3"
    echo "metadata: {name: '$1', labels: {tier: $2}${4:+, namespace: $4}}"
}

# The ConfigMaps web and db, with new data.
maps() { map web web 'a: new'; map db db 'a: new'; }

# world NAME: prints an object of world.yaml.
world() { awk -v RS='---\n' "/metadata: .name: $1,/ { printf \"---\\n%s\", \$0 }" world.yaml; }

# A namespace with its ConfigMap.
shop() { world shop; map cart web 'a: new' shop; }

# A custom kind and one of its objects.
note() {
    printf '%s\n' 'apiVersion: apiextensions.k8s.io/v1' 'kind: CustomResourceDefinition' 'metadata: {name: notes.a.example}' \
        'spec: {group: a.example, scope: Cluster, names: {plural: notes, kind: Note}, versions: [' \
        '  {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}' \
        --- 'apiVersion: a.example/v1' 'kind: Note' 'metadata: {name: a}'
}

# warns TEXT ARGUMENT…: the client succeeds, with this text in a warning.
warns() { text=$1 && shift && k "$@" 2>"$T/warnings" && grep "^Warning: .*$text" "$T/warnings"; }

# edit_during ARGUMENTS: edits a list with a repeated key, while the client runs another command.
edit_during() {
    world front | sed 's/{name: A, value: old}/&, {name: A, value: twice}/' | k replace -f - &&
        KUBE_EDITOR="$CLIENT $1 && sed -i s/twice/edited/" k edit deploy front
}

# edit_twice OBJECTS FIRST SECOND: edits in a terminal with one script of sed, and with another
# when the editor opens again.
edit_twice() {
    KUBE_EDITOR="[ -e $T/again ] && change='$3' || change='$2'; touch $T/again; sed -i \"\$change\"" \
        timeout "$LONG" script -qec "$CLIENT edit $1" /dev/null
}

# allow VERBS: gives the user tester these rights on ConfigMaps, until `end CODE`.
allow() {
    k create role tester --verb="$1" --resource=configmaps &&
        k create rolebinding tester --role=tester --user=tester
}
end() { k delete role,rolebinding tester && exit "$1"; }

# kustomization LINE…: writes one to $T, for the objects of base.yaml.
kustomization() {
    cp base.yaml "$T"
    printf '%s\n' 'resources: [base.yaml]' "$@" >"$T/kustomization.yaml"
}

# overlay MANIFEST LINE: makes the kustomization in $T the base of another one.
overlay() {
    mkdir "$T/base" && mv "$T"/*.yaml "$T/base"
    echo "$1" >"$T/own.yaml"
    printf '%s\n' 'resources: [base, own.yaml]' "$2" >"$T/kustomization.yaml"
}

# patching TARGET: writes a kustomization that marks the target's objects.
patching() { kustomization "patches: [{target: {$1}, patch: '- {op: add, path: /hit, value: 1}'}]"; }

# cluster FIELDS: switches to a kubeconfig in $T with the cluster a.
cluster() {
    export KUBECONFIG="$T/config"
    echo own >"$T/ca.crt"
    printf '%s\n' 'apiVersion: v1' 'kind: Config' 'current-context: a' \
        'contexts: [{name: a, context: {cluster: a, user: a, namespace: shop}}]' 'users: [{name: a, user: {}}]' \
        "clusters: [{name: a, cluster: {server: 'https://127.0.0.1:1', $1}}]" >"$KUBECONFIG"
}
