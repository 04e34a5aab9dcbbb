#!/bin/sh
# share REQUESTS LEAST MOST
share() {
    said=$(skiffctl exec client -- fetch -n "$1" shop.test) || fail "$said"
    ! echo "$said" | grep -Eqv 'v1 on stable-|v2 on canary-' || fail "only v1 in stable and v2 in canary should answer:
$said"
    count=$(echo "$said" | awk '/v2 on canary-/ { sum += $1 } END { print sum + 0 }')
    [ $((count >= $2 && count <= $3)) = 1 ] || fail "it got $count of $1 requests; a backend's share is its weight divided by the sum in its rule"
}
# A rough look first. Of 1000 requests, chance moves about ten; more requests settle a doubt.
gets_a_tenth() {
    share 100 1 30
    (share 1000 78 118) 2>/dev/null || share 3000 230 365
}
# Counting cannot tell a tenth from the eleventh that 100 and 10 give. A split that is not one
# rule with these two Services is left to the count.
weighs_a_tenth() {
    rules=$(field httproutes 'range .items[*].spec.rules[*]}{range .backendRefs[*]}{.name}={.weight} {end}{"\n"}{end')
    found=$(printf '%s\n' "$rules" | awk '
        {
            stable = canary = sum = 0
            for (i = 1; i <= NF; i++) {
                split($i, backend, "=")
                weight = (backend[2] == "") ? 1 : backend[2] + 0
                sum += weight
                if (backend[1] == "stable") stable += weight
                if (backend[1] == "canary") canary += weight
            }
            if (canary && canary * 10 == sum) is_exact = 1
            else if (canary && stable && canary + stable == sum) found = canary " of " sum
        }
        END { if (!is_exact) print found }')
    [ -z "$found" ] || fail "canary has $found; a weight is not a percentage, but is divided by the sum in its rule"
}
# The weights come first, so that chance does not decide which advice a student gets.
has_a_tenth() {
    weighs_a_tenth
    gets_a_tenth
}
expect "stable has one pod" rolled_out stable 1
expect "canary has one pod" rolled_out canary 1
expect "The canary gets 10%, and no request fails" has_a_tenth
