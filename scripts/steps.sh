# Steps of a test run: prints each with its time, and at the end all times and one line of
# counts. Sourced after lib.sh, not run.
# shellcheck shell=bash

times=target/test-logs/times
suites=()

# The tests need the real kubectl, for which the demo may have a stand-in.
PATH=${PATH//"$PWD/target/demo:"/}

begin_steps() {
    [[ $(pwd -P) != *[[:space:]]* ]] || die "the tests cannot run in a path with a space; move $PWD"
    mkdir -p "${times%/*}"
    : >"$times"
    trap end_steps EXIT
    trap 'die "the tests were interrupted"' INT TERM HUP
}

end_steps() {
    local status=$? job
    for job in $(jobs -p); do kill -- "-$job" 2>/dev/null || true; done
    echo "in all: $SECONDS s" >>"$times"
    cat "$times"
    print_counts $status
    scripts/hand-back-test-files
}

# print_counts STATUS. Rust's harness counts a skipped test as passed. A group or step that
# fails without a failed test counts as one failure. Ignored tests are measurements, the children
# of other tests, and the slow suites.
print_counts() {
    awk -v status="$1" '
        function count(word) { return match($0, "[0-9]+ " word) ? substr($0, RSTART, RLENGTH) + 0 : 0 }
        {
            passed += count("passed") - count("skipped")
            failed += count("failed") ? count("failed") : ($1 == "FAILED")
            skipped += count("skipped")
        }
        END { printf "%d passed, %d failed, %d skipped\n", passed, failed ? failed : (status != 0), skipped }
    ' /dev/null "${suites[@]}"
}

# timed NAME COMMAND...
timed() {
    local TIMEFORMAT="$1: %0R s; CPU %0U s user, %0S s system"
    step "$1"
    { time "${@:2}" 2>&3; } 3>&2 2>>"$times" && return
    echo "error: the step $1 failed" >&2
    return 1
}

target() { timed "$1" "${MAKE:-make}" --no-print-directory "$1"; }

# Runs a suite of scripts/run-tests, and counts its tests.
suite() {
    suites+=("target/test-logs/$1/results")
    install -D -m 644 /dev/null "${suites[-1]}"
    timed "$1" scripts/run-tests "$1"
}

# Starts a target with the CPU time that the other steps leave. It gets a process group of its
# own, so that all of it can be stopped.
in_spare_time() {
    set -m
    { renice -n 19 -p $BASHPID >/dev/null && target "$1"; } </dev/null &
    set +m
}

# Lets the end-to-end tests run the programs of the tests' build. Each gateway's image and each
# lesson copies `skiff`, so it goes without its symbols.
use_unoptimized_programs() {
    export TEST_BINARIES=$PWD/target/test-programs/bin
    install -D --strip -t "$TEST_BINARIES" "${CARGO_TARGET_DIR:-target}"/debug/{skiff,skiffctl}
}

# The first steps of .ci/run and `make test-all`, which need no cluster.
lint_and_prepare() {
    target test-deps
    target lint
    timed scripts vagrant/tests/scripts
    target example-images
}

# test_with_clusters SUITE: the last steps of .ci/run and `make test-all`.
test_with_clusters() {
    in_spare_time doc
    local documentation=$!
    suite "$1"
    timed scenes scripts/pytest -m quick_scenes
    wait $documentation

    # The course's builds would slow down the end-to-end tests that run alone, so they come afterwards.
    target course
    target course-lab
}
