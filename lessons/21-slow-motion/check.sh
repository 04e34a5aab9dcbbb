#!/bin/sh
some() { [ -n "$(skiffctl get "$1" -o name)" ] || fail "not yet; take another step"; }
has_node() { pods '' '{{or .spec.nodeName ""}}' | grep -q . || fail "not yet; take another step"; }
# The pod's status follows some steps after the start. Events are not held.
waits() {
    phases=$(pods '' '{{.status.phase}}')
    starts=$(field events '.items[?(@.reason=="Started")].reason')
    ! echo "$phases$starts" | grep -qvx Pending || fail "it has started; \`skiff learn reset\` erases the lab's volumes and gives another try"
}
expect "You have created the Deployment web" is deployment/web '.spec.template.spec.containers[0].image' '.*skiff-example/lesson:v[12]'
expect "The Deployment's controller has made a ReplicaSet" some replicasets
expect "The ReplicaSet's controller has made a pod" some pods
expect "The scheduler has given it a node" has_node
expect "The pod does not run yet" waits
