# What people and CI run. Everything installs what it needs on Debian or Ubuntu.

SHELL := bash
# Under sudo, PATH lacks the user's Rust.
export CARGO ?= $(if $(shell command -v $(if $(SUDO_USER),rustup,cargo)),cargo,scripts/cargo)
PREFIX ?= /usr/local
export CARGO_TERM_COLOR ?= auto

# A test whose requirement is missing fails, where `cargo test` would skip it.
export SKIFF_TEST_STRICT := 1
# CLIPPY=1 compiles the tests with Clippy, so that one pass over the code both lints and builds it.
override CLIPPY := $(if $(filter-out 0,$(CLIPPY))$(filter lint lint-rust test-rest test-all,$(MAKECMDGOALS)),1)
export CLIPPY
WRAPPED_CARGO = $(if $(CLIPPY),RUSTC_WORKSPACE_WRAPPER=clippy-driver) $(CARGO)

# Builds and tests use your Rust if it is new enough. Checks use the oldest supported one, because each
# release of Clippy has new warnings. rustup fetches that one if it is not the default.
# These versions have no patch number, so any patch release is accepted.
OLDEST := $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
INSTALLED := $(basename $(word 2,$(shell RUSTUP_AUTO_INSTALL=0 scripts/with-rust rustc --version 2>/dev/null)))
IS_CHECK := $(CLIPPY)$(filter test-deps lint% weight doc course,$(MAKECMDGOALS))
WANTED := $(if $(IS_CHECK),$(OLDEST),$(lastword $(shell printf '%s\n' $(OLDEST) $(INSTALLED) | sort -V)))
ifneq ($(WANTED),$(INSTALLED))
export RUSTUP_TOOLCHAIN ?= $(WANTED)
endif

# The compilers of the four largest crates need 2.5 GB on average, and Cargo counts only cores.
ROOM := $(shell awk -v cores="$$(nproc)" '/^MemTotal/ { n = int($$2 / 2500000); if (n < 4 && n < cores) print n ? n : 1 }' /proc/meminfo)
ifneq ($(ROOM),)
export CARGO_BUILD_JOBS ?= $(ROOM)
endif

# The link of `packaged` needs 5 GB. Swap does not count, because Vagrant's builder of 4 GB has as much again.
PROFILE := $(shell awk '/^MemTotal/ { print $$2 < 6500000 ? "release" : "packaged" }' /proc/meminfo)

# The newest release, from which the tests upgrade.
RELEASED ?= deb077a7
BENCHES ?= up pods store api scheduler failover idle definitions cel webhook services policies gateway mesh dashboard classroom learning csi volume_move

.PHONY: help build packaged install packages container checksums notices check-release advisories lint-workflows install-test vm-test arm64-test box vagrant-test demo down test test-rest test-all schemas weight instructions growth lint lint-files lint-rust unit etcd e2e doc reference site bench deps test-deps images example-images clean sim transcript faults accidents backups backup-times dashboard soak soak-tools endurance gateway-conformance mesh-scenes clients lessons course course-lab book-labs upgrade compare shims beside-upstream

help: ## List the targets
	@grep -E '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9-]+):.*## /  make \1\t/' | expand -t 28

build: ## Build target/release/skiff and target/release/skiffctl
	$(CARGO) build --release -p skiff-cli

packaged: ## Build target/packaged/skiff and skiffctl as packages have them: faster, with a slower build
	. scripts/lib.sh && . scripts/arch.sh && cargo_for_arch build --profile packaged -p skiff-cli --bin skiff && \
		ln -sf skiff "$$built/packaged/skiffctl"

install: $(if $(SKIFF),,build) ## Install programs, units, man pages and completions below PREFIX [/usr/local]
	$(or $(SKIFF),target/release/skiff) install --prefix $(PREFIX) $(if $(DESTDIR),--root $(DESTDIR))
	@# A shell that has the demo's programs in its PATH gets the installed ones from now on.
	@demo=$(or $(DESTDIR),.)/target/demo; [ ! -L $$demo/skiffctl ] || [ ! -w $$demo ] || { \
		ln -sf "$$(realpath $(DESTDIR)/$(abspath $(PREFIX))/bin/skiff)" $$demo/skiff && chown -h --reference=$$demo $$demo/skiff; }

packages: ## Build target/packages/: .deb, .rpm and .tar.gz; ARCH=amd64|arm64; IMAGES=1 adds the example images
	@scripts/install-deps --packages
	@$(if $(SKIFF),,echo "building the profile $(PROFILE)" && . scripts/lib.sh && . scripts/arch.sh && cargo_for_arch build --profile $(PROFILE) -p skiff-cli --bin skiff)
	@. scripts/lib.sh && . scripts/arch.sh && packaging/build $(if $(IMAGES),--images) $(or $(SKIFF),"$$built/$(PROFILE)/skiff")

container: export FORMATS = deb
container: $(if $(filter %.deb,$(PACKAGE)),,packages) ## Build the container image: make container [IMAGE=skiff:local] [PACKAGE=FILE.deb]
	packaging/container/build $(or $(IMAGE),skiff:local) $(PACKAGE)

checksums: ## Write SHA256SUMS for the files in target/packages/
	cd target/packages && sha256sum skiff* >SHA256SUMS

notices: ## Write packaging/NOTICES again, after a change of dependencies
	@$(CARGO) bundle-licenses --version >/dev/null 2>&1 || $(CARGO) install --locked --debug --version '^5' cargo-bundle-licenses
	@scripts/notices write

check-release: ## Check the version against the changelog and the tag, and the notices: make check-release [TAG=vVERSION]
	@scripts/check-version $(TAG)
	@scripts/notices check

install-test: packages ## provision, `make demo` and `make deps install` on bare Debian 12 and 13: make install-test [SUITES=trixie]
	@scripts/install-deps --install-test
	@for suite in $(or $(SUITES),bookworm trixie); do SUITE=$$suite packaging/test || exit; done

arm64-test: ## Build for arm64, and run a master and the unit tests under QEMU; all or TESTS="store agent ..."
	@ARCH=arm64 scripts/install-deps --arm64-test
	@scripts/test-arm64 $(TESTS)

box: IMAGES = 1
box: packages ## Build the Vagrant boxes for libvirt and VirtualBox from Debian packages; ARCH=amd64|arm64
	@scripts/install-deps --box
	@vagrant/make-box
	@cp target/packages/skiff-images*.tar.gz vagrant/
	@[ -e vagrant/manifests ] || cp -r examples/guestbook vagrant/manifests

vagrant-test: IMAGES = 1
vagrant-test: packages ## `vagrant up` from a Windows-style checkout; needs vagrant-libvirt: make vagrant-test [MASTERS=3] [BOX=FILE]
	@scripts/install-deps --box
	@ruby vagrant/tests/vagrantfile_test.rb
	@vagrant/test $(BOX)

demo: ## Build Skiff unoptimized, start a cluster and walk through the guestbook
	@scripts/demo

down: ## Erase the demo's cluster and prove that nothing is left
	@scripts/down

test: ## All unit and integration tests and the core of the end-to-end tests, unoptimized
	@scripts/test

test-rest: ## The rest of CI, after `make test CLIPPY=1`: the linters and the other end-to-end tests
	@scripts/test-rest

test-all: ## All that CI checks, with the optimized programs, their weight, etcd and the long searches
	@scripts/test-all

weight: build ## The programs' bytes, a master's allocations, and their ceilings
	@packaging/check-libraries target/release/skiff >/dev/null
	@python3 -B tests/weight/main.py target/release

lint: lint-files lint-rust ## The linters and type checkers of all languages

lint-files: check-release
	$(CARGO) fmt --all --check
	@scripts/check-removals
	@scripts/check-languages

# Clippy with warnings denied; it builds the test programs in the same pass.
lint-rust:
	$(CARGO) deny check --allow unused-wrapper bans licenses sources
	@scripts/build-tests unit --deny-warnings
	@scripts/check-json-writes
	@scripts/build-tests e2e --deny-warnings
	@scripts/build-tests benches --deny-warnings

# Not part of `lint`: actionlint has no Debian package, and building it needs Go.
lint-workflows: ## Check .github/workflows with actionlint, from PATH or built by Go
	$(or $(shell command -v actionlint),go run github.com/rhysd/actionlint/cmd/actionlint@v1.7.12)

advisories: ## Look up the dependencies in RustSec's advisories; needs the internet
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked --debug --version '^0.22' cargo-deny
	$(CARGO) deny check advisories

unit: ## Unit and integration tests of all crates, or TESTS="store apiserver/lib ..."
	@scripts/build-tests unit
	@scripts/run-tests unit $(TESTS)

sim: ## Simulate groups of masters and their faults: make sim SEEDS=N [FROM=SEED]
	SKIFF_SIM_SEEDS=$(or $(SEEDS),2000) SKIFF_SIM_FROM=$(or $(FROM),0) $(CARGO) test -p skiff-store --lib sim::all_seeds -- --nocapture

transcript: ## Run a Raft script like those in store/src/core/scripts/, and print its transcript: make transcript SCRIPT=FILE
	@[ -f "$(SCRIPT)" ] || { echo "SCRIPT must name a file, as in: make transcript SCRIPT=store/src/core/scripts/election.txt" >&2; exit 2; }
	@SKIFF_SCRIPT="$$(realpath "$(SCRIPT)")" $(CARGO) test -p skiff-store --lib scripts::print_transcript -- --ignored --nocapture --quiet

faults: build ## Real masters killed, paused, cut off and out of disk: make faults [SECONDS=600] [ROUNDS=200] [SEED=N]
	SKIFF_FAULT_SECONDS=$(or $(SECONDS),600) SKIFF_KILL_ROUNDS=$(or $(ROUNDS),200) $(if $(SEED),SKIFF_FAULT_SEED=$(SEED)) \
		$(CARGO) test -p skiff-tests --test e2e faults:: -- --test-threads=1 --nocapture

accidents: $(if $(SKIFF),,build) ## A user's accidents and slips on three machines: make accidents [SEED=N] [SEEDS=1] [ONLY=STEP,...] [SKIFF=PROGRAM]
	@scripts/install-deps --accidents
	@scripts/build-images
	@tests/accidents/make-image target/accidents/image
	@old=$$(scripts/build-release $(RELEASED)) && python3 -B tests/accidents/main.py --skiff $(or $(SKIFF),target/release/skiff) \
		--released "$$old" --image target/accidents/image --results target/accidents \
		$(SEED:%=--seed %) $(SEEDS:%=--seeds %) $(JOBS:%=--jobs %) $(ONLY:%=--only %)

backups: $(if $(SKIFF),,build) ## Back up and restore busy databases, and kill Skiff during a pause: make backups [ROUNDS=20] [PYTEST="-k WORD"] [SKIFF=PROGRAM]
	@scripts/install-deps --backups
	@scripts/build-images --scenes
	@python=$$(scripts/install-pytest) && "$$python" -B -m pytest tests/backups $(PYTEST)

backup-times: $(if $(SKIFF),,build) ## The pause and the total time of a backup, beside cp and tar: make backup-times [ROUNDS=3] [SKIFF=PROGRAM]
	@scripts/install-deps --backups
	@scripts/build-images --scenes
	@PYTHONPATH=tests/scenes python3 -B tests/backups/measure.py $(ROUNDS:%=--rounds %)

dashboard: $(if $(SKIFF),,build) target/geckodriver ## The dashboard in Chromium and Firefox: make dashboard [PYTEST="-k WORD"] [SKIFF=PROGRAM]
	@scripts/install-deps --dashboard
	@scripts/build-images --dashboard
	@python=$$(scripts/install-pytest) && PATH="$$PATH:$(CURDIR)/target/geckodriver/bin" "$$python" -B -m pytest tests/dashboard $(PYTEST)

# Debian has no package of Firefox's WebDriver.
target/geckodriver:
	micromamba create --yes --quiet --prefix $(CURDIR)/$@ --override-channels --channel conda-forge geckodriver

# Runs one ignored test of tests/e2e/soak, with its output as it comes.
SOAK = cd tests && "$$(awk '$$2 == "e2e" { print $$3 }' ../target/test-programs/e2e)" --ignored --nocapture

soak: soak-tools ## Everything at once, under seeded faults: make soak [SEED=N] [MINUTES=60] [ONLY=STEP,...] [WITHOUT=STEP,...]
	@scripts/build-images --storage
	@examples/operator/build-image "$$(jq -r 'select(.target.name == "site-operator" and .profile.test == false).executable // empty' target/test-programs/e2e.json)"
	@old=$$(scripts/build-release $(RELEASED)) && export TEST_OLD_PROGRAM=$$old $(if $(SEED),SKIFF_SOAK_SEED=$(SEED)) \
		SKIFF_SOAK_MINUTES=$(or $(MINUTES),60) SKIFF_SOAK_ONLY='$(ONLY)' SKIFF_SOAK_WITHOUT='$(WITHOUT)' && $(SOAK) soak::a_year

endurance: soak-tools ## Memory and disk after many updates and pods: make endurance [UPDATES=1000000] [PODS=5000]
	@scripts/build-images
	@export SKIFF_ENDURANCE_UPDATES=$(or $(UPDATES),1000000) SKIFF_ENDURANCE_PODS=$(or $(PODS),5000) && $(SOAK) soak::endurance

soak-tools:
	@scripts/install-deps --soak
	@$(if $(TEST_BINARIES),,$(MAKE) --no-print-directory build)
	@scripts/build-tests e2e

gateway-conformance: build ## Upstream's Gateway API conformance suite in a lab; needs Go
	@scripts/gateway-conformance

mesh-scenes: $(if $(SKIFF),,build) ## The same scenes in a lab without and with the mesh: make mesh-scenes [ONLY=PATTERN] [SKIFF=PROGRAM]
	@scripts/install-deps --scenes
	@scripts/build-images --scenes
	@python3 -B tests/scenes/main.py $(if $(SKIFF),--skiff $(SKIFF)) $(if $(ONLY),--only '$(value ONLY)')

clients: $(if $(SKIFF),,build) ## Python, Ansible, Java and JavaScript clients in a lab: make clients [ONLY=PATTERN] [ROUNDS=30] [SKIFF=PROGRAM]
	@scripts/install-deps --clients
	@scripts/build-images
	@PYTHONPATH=tests/scenes python3 -B tests/clients/main.py $(if $(SKIFF),--skiff $(SKIFF)) $(if $(ONLY),--only '$(value ONLY)') $(if $(ROUNDS),--rounds $(ROUNDS))

lessons: $(if $(SKIFF),,build) ## Each lesson's wrong answers and solution: make lessons [ONLY=PATTERN] [JOBS=3] [SKIFF=PROGRAM]
	@scripts/fetch-helm
	@PATH="$(CURDIR)/target/helm:$$PATH" python3 -B tests/lessons/main.py $(if $(SKIFF),--skiff $(SKIFF)) $(if $(ONLY),--only '$(value ONLY)') $(if $(JOBS),--jobs $(JOBS))

course: ## Lint and test the course and the book's text, and try the checks with right and wrong solutions
	@scripts/course

# These suites type `cargo` as root, who may have no Rust in PATH.
IN_READERS_SHELL = PATH="$$(scripts/with-rust rustc --print sysroot)/bin:$$PATH" python3 -B

course-lab: $(if $(SKIFF)$(TEST_BINARIES),,build) ## The guestbook on the course's reference solution in a lab: make course-lab [SKIFF=PROGRAM]
	@scripts/build-images
	@$(IN_READERS_SHELL) tests/book/guestbook.py $(if $(SKIFF),--skiff $(SKIFF))

book-labs: $(if $(SKIFF)$(TEST_BINARIES),,build) ## Each lab exercise as the book prints it: make book-labs [CHAPTERS="2 3"] [SKIFF=PROGRAM]
	@scripts/build-images
	@$(IN_READERS_SHELL) tests/book/labs.py $(if $(SKIFF),--skiff $(SKIFF)) $(CHAPTERS)

compare: $(if $(SKIFF),,build) ## The same requests to Kubernetes and Skiff; needs micromamba: make compare [MANIFESTS=DIR] [SKIFF=PROGRAM]
	@$(if $(filter node states pods swap,$(or $(PARTS),pods)),scripts/install-deps --beside-upstream && scripts/build-images)
	@scripts/with-upstream python3 tests/compare/main.py $(if $(PARTS),--parts $(PARTS)) $(if $(ONLY),--only '$(value ONLY)') \
		$(if $(MANIFESTS),--manifests $(MANIFESTS)) $(if $(RESULTS),--results $(RESULTS))

etcd: ## The API server's tests on Debian's etcd-server
	@scripts/build-tests unit
	@scripts/run-tests etcd

e2e: $(if $(TEST_BINARIES),,build) ## End-to-end tests: make e2e [TESTS="NAME ..."] [TEST_BINARIES=target/debug]
	@scripts/build-tests e2e
	@scripts/run-tests e2e $(TESTS)

vm-test: deps example-images build ## Debian 13 guests under QEMU; all, TESTS="reboot ..." or E2E="volumes ..."
	@scripts/install-deps --vm
	@scripts/build-tests e2e
	@old=$$(scripts/build-release $(RELEASED)) && TEST_OLD_PROGRAM=$$old tests/vm/run -k '$(subst $() , or ,$(strip $(TESTS) $(if $(E2E),test_e2e)))' $(PYTEST)

upgrade: ## Upgrade a lab under load from the released commit, and go back: make upgrade [RELEASED=COMMIT]
	@old=$$(scripts/build-release $(RELEASED)) && TEST_OLD_PROGRAM=$$old $(MAKE) --no-print-directory e2e TESTS=upgrade

doc: ## API documentation with warnings denied, and its examples
	RUSTDOC="$(CURDIR)/scripts/rustdoc" $(WRAPPED_CARGO) test --workspace --doc --quiet

schemas: ## Compare the stored schemas with those of k8s-openapi; SKIFF_UPDATE_SCHEMAS=1 writes them again
	$(WRAPPED_CARGO) test -p skiff-codec --lib --features compare-schemas

reference: ## Write the generated pages of docs/reference/ again, after a change of flags, kinds, annotations or metrics
	@scripts/build-tests unit
	@grep -E '^(cli lib|tests structure) ' target/test-programs/unit | while read -r _ _ program; do \
		SKIFF_UPDATE_DOCS=1 "$$program" --quiet reference_is_current || exit; done

site: ## Build the manual as a searchable site in target/site/, and check its links
	@scripts/with-rust mdbook --version 2>/dev/null | grep -q ' v0\.5\.' || $(CARGO) install --locked --debug --version '^0.5' mdbook
	scripts/with-rust mdbook build
	@python3 scripts/book.py check target/site

bench: test-deps example-images build ## Measure, all or BENCHES="NAME ..."; bench/README.md has the method and the figures
	@scripts/install-deps --bench
	$(CARGO) build --release -p skiff-cli -p skiff-bench $(BENCHES:%=--bin %)
	for name in $(BENCHES); do target/release/$$name || exit; done

instructions: $(if $(SKIFF),,build) ## Count a master's instructions for a get, a create and a pod: make instructions [SKIFF="PROGRAM ..."]
	@scripts/install-deps --bench
	@python3 -B bench/master/instructions.py $(or $(SKIFF),target/release/skiff)

growth: deps example-images $(if $(SKIFF),,build) ## A master's CPU time at 50 and 500 nodes: make growth [SKIFF="PROGRAM ..."]
	@python3 -B bench/master/growth.py $(or $(SKIFF),target/release/skiff)

# DOCKER_BIN is a directory with another dockerd, containerd and shim, such as the one that scripts/unpack-docker prints.
WITH_DOCKER_BIN = $(if $(DOCKER_BIN),test -x "$(DOCKER_BIN)/dockerd" || { echo "DOCKER_BIN must be a directory that contains dockerd" >&2; exit 2; }; PATH="$(abspath $(DOCKER_BIN)):$$PATH")

shims: $(if $(SKIFF),,build) ## Shared shims on Docker 26, with 1,000 pods and with faults: make shims [DOCKER_BIN=DIR] [SKIFF=PROGRAM]
	@scripts/install-deps --shims
	@scripts/build-images
	@tests/shims/run $(PYTEST)

beside-upstream: deps example-images $(if $(SKIFF),,build) ## Time and memory beside Kubernetes; needs micromamba: make beside-upstream [SCALE=0.1] [DOCKER_BIN=DIR]
	@scripts/install-deps --beside-upstream
	@$(WITH_DOCKER_BIN) scripts/with-upstream python3 bench/beside-upstream/main.py $(if $(PARTS),--parts $(PARTS))

deps:
	@scripts/install-deps

test-deps:
	@scripts/install-deps --tests

example-images: ## Build the examples' images, all named skiff-example/..., from Debian packages
	@scripts/build-images --storage
