# The commands that people and CI run. They install what they need on Debian or Ubuntu.
# `make help` prints the lines that begin with two number signs.

SHELL := bash
# No target is a file.
MAKEFLAGS += --always-make
PREFIX ?= /usr/local
# Only the command line may set this variable, because other programs export one of that name.
PROFILE :=
# The newest release, from which the tests upgrade.
export RELEASED ?= deb077a7
# A test whose requirement is missing fails, where `cargo test` would skip it.
export SKIFF_TEST_STRICT := 1

# CLIPPY=1 compiles the tests with Clippy, so that one pass over the code both lints and builds it.
override CLIPPY := $(if $(filter-out 0,$(CLIPPY))$(filter lint test-all,$(MAKECMDGOALS)),1)
export CLIPPY
CARGO_TEST = $(if $(CLIPPY),RUSTC_WORKSPACE_WRAPPER=clippy-driver) $(CARGO) test
IS_CHECK := $(CLIPPY)$(filter test-deps weight doc course,$(MAKECMDGOALS))
$(foreach default,$(shell scripts/rust-defaults $(if $(IS_CHECK),--oldest)),$(eval export $(default)))

help: ; @sed -n 's/^## //p' Makefile

## make demo            Build Skiff, start a cluster, and walk through the guestbook
## make down            Erase the demo's cluster, and prove that nothing is left
## make deps install    Install Docker and other tools, then build and install Skiff [PREFIX=DIR]
## make example-images  Build the examples' images from Debian packages
demo down: ; @scripts/$@
deps: ; @scripts/install-deps
install: $(if $(SKIFF),,build)
	$(or $(SKIFF),target/release/skiff) install --prefix $(PREFIX) $(if $(DESTDIR),--root $(DESTDIR))
	@scripts/hand-over-demo $(DESTDIR)/$(abspath $(PREFIX))/bin/skiff
example-images: ; @scripts/build-images --storage

## make build           Build target/release/skiff and skiffctl; `make packaged` optimizes more
## make packages        Build a .deb, an .rpm and a .tar.gz [ARCH=amd64|arm64] [IMAGES=1]
## make container       Build the container image [IMAGE=skiff:local] [PACKAGE=FILE.deb]
## make box             Build the Vagrant boxes for libvirt and VirtualBox [ARCH=amd64|arm64]
build: ; $(CARGO) build --release -p skiff-cli
packaged: ; @scripts/build-program packaged
packages:
	@scripts/install-deps --packages
	@program=$(or $(SKIFF),$$(scripts/build-program $(PROFILE))) && packaging/build $(if $(IMAGES),--images) "$$program"
container: export FORMATS = deb
container: $(if $(filter %.deb,$(PACKAGE)),,packages)
	packaging/container/build $(or $(IMAGE),skiff:local) $(PACKAGE)
box vagrant-test: IMAGES = 1
box: packages ; @scripts/build-box

## make test            Run the unit tests and the main end-to-end tests
## make test-all        Run all checks of CI, with the optimized programs and longer searches
## make lint            Run the linters and type checkers of all languages
## make unit            Run only unit tests [TESTS="store apiserver/lib"]
## make e2e             Run only end-to-end tests, after `make test-deps` [TESTS="lab week"]
test test-all: ; @scripts/$@
test-deps: ; @scripts/install-deps --tests
lint: check-release ; @scripts/lint
unit etcd: ; @scripts/build-tests unit && scripts/run-tests $@ $(TESTS)
e2e: $(if $(TEST_BINARIES),,build) ; @scripts/build-tests e2e && scripts/run-tests e2e $(TESTS)
doc: ; RUSTDOC="$(CURDIR)/scripts/rustdoc" $(CARGO_TEST) --workspace --doc --quiet
schemas: ; $(CARGO_TEST) -p skiff-codec --lib --features compare-schemas
course: ; @scripts/course

## make SUITE           Run a slow suite, such as clients, book-labs or compare [PYTEST="-k WORD"]
PYTEST_SUITES := accidents backups book-labs clients compare course-lab dashboard lessons mesh-scenes shims vm-test weight
$(PYTEST_SUITES): %: $(if $(SKIFF)$(TEST_BINARIES),,build)
	@scripts/pytest -m $(subst -,_,$(*:-test=)) $(PYTEST)
faults soak endurance: $(if $(TEST_BINARIES),,build) ; @scripts/stress $@
upgrade: ; @old=$$(scripts/build-release $(RELEASED)) && TEST_OLD_PROGRAM=$$old $(MAKE) --no-print-directory e2e TESTS=upgrade
sim: ; SKIFF_SIM_SEEDS=$(or $(SEEDS),2000) SKIFF_SIM_FROM=$(or $(FROM),0) $(CARGO) test -p skiff-store --lib sim::all_seeds -- --nocapture
gateway-conformance: build ; @scripts/gateway-conformance
arm64-test: ; @ARCH=arm64 scripts/install-deps --arm64-test && scripts/test-arm64 $(TESTS)
install-test: packages
	@scripts/install-deps --install-test
	@for suite in $(or $(SUITES),bookworm trixie); do SUITE=$$suite packaging/test || exit; done
vagrant-test: packages
	@scripts/install-deps --box && ruby vagrant/tests/vagrantfile_test.rb && vagrant/test $(BOX)

## make bench           Measure speed and size [BENCHES="gateway policies"]
bench instructions growth beside-upstream backup-times: deps $(if $(SKIFF)$(TEST_BINARIES),,build)
	@scripts/bench $@

## make transcript      Run a script for Raft, and print what happens: SCRIPT=FILE
## make reference       Write the generated pages of docs/reference/ again
## make site            Build the manual as a searchable site in target/site/
transcript:
	@[ -f "$(SCRIPT)" ] || { echo "SCRIPT must name a file, as in: make transcript SCRIPT=store/src/core/scripts/election.txt" >&2; exit 2; }
	@SKIFF_SCRIPT="$$(realpath "$(SCRIPT)")" $(CARGO) test -p skiff-store --lib scripts::print_transcript -- --ignored --nocapture --quiet
reference: ; SKIFF_UPDATE_DOCS=1 $(CARGO_TEST) --workspace --lib --test structure --quiet reference_is_current
site: ; @scripts/install-tool mdbook && scripts/with-rust mdbook build && python3 scripts/book.py check target/site

## For all suites, see tests/README.md and bench/README.md. For releases, see packaging/README.md.
check-release: ; @scripts/check-version $(TAG) && scripts/notices check
notices: ; @scripts/install-tool cargo-bundle-licenses && scripts/notices write
advisories: ; @scripts/install-tool cargo-deny && $(CARGO) deny check advisories
# This is not a part of `lint`, because actionlint has no Debian package, and building it needs Go.
lint-workflows: ; $(or $(shell command -v actionlint),go run github.com/rhysd/actionlint/cmd/actionlint@v1.7.12)
