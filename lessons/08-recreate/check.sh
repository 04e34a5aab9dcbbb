#!/bin/sh
# The Events tell the order in which the ReplicaSets were scaled.
old_ended_first() {
    new=$(pods app=ledger '{{(index .metadata.ownerReferences 0).name}}' | head -n 1)
    steps=$(skiffctl get events --field-selector=involvedObject.name=ledger --sort-by=.metadata.resourceVersion \
        -o 'jsonpath={range .items[*]}{.message}{"\n"}{end}')
    last=$(echo "$steps" | grep -E "Scaled up replica set $new from 0|Scaled down .* to 0" | tail -n 1)
    case $last in
    *down*) fail "both versions ran at once; \`skiff learn reset\` erases the lab's volumes and gives another try:
$steps" ;;
    esac
}
expect "The strategy ends old pods first" is deployment/ledger .spec.strategy.type Recreate
expect "ledger has the image v2" is deployment/ledger '.spec.template.spec.containers[0].image' '.*skiff-example/lesson:v2'
expect "The rollout is complete" rolled_out ledger
expect "v1 ended before v2 started" old_ended_first
