# What people and CI run. Everything installs what it needs on Debian or Ubuntu.

SHELL := bash
export CARGO ?= cargo
PREFIX ?= /usr/local
export CARGO_TERM_COLOR ?= auto

BUILD = $(CARGO) build --release -p skiff-cli
BENCHES ?= up pods store api scheduler failover idle definitions cel webhook services policies gateway dashboard

.PHONY: help build install packages box demo down test lint unit etcd e2e doc bench deps test-deps images clean sim faults gateway-conformance

help: ## List the targets
	@grep -E '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9-]+):.*## /  make \1\t/' | expand -t 28

build: ## Build target/release/skiff and target/release/skiffctl
	$(BUILD)

install: build ## Install programs, units, man pages and completions below PREFIX [/usr/local]
	target/release/skiff install --prefix $(PREFIX) $(if $(DESTDIR),--root $(DESTDIR))

packages: build ## Build target/packages/: .deb, .rpm and .tar.gz; IMAGES=1 adds the example images
	@scripts/install-deps --packages
	@packaging/build $(if $(IMAGES),--images)

box: IMAGES = 1
box: packages ## Build the Vagrant boxes for libvirt and VirtualBox from Debian packages
	@scripts/install-deps --box
	@vagrant/make-box
	@cp target/packages/skiff-images.tar.gz vagrant/
	@[ -e vagrant/manifests ] || cp -r examples/guestbook vagrant/manifests

demo: deps ## Build everything and walk through the guestbook on a new cluster
	@scripts/demo

down: ## Remove the demo's cluster and prove that nothing is left
	@scripts/down

# The release build takes the CPU time that the other steps leave; `e2e` waits for it.
test: test-deps images ## Everything CI checks
	@nice -n 19 $(BUILD) --quiet & trap 'kill $$(jobs -p) 2>/dev/null' EXIT; \
	for target in lint doc unit etcd build e2e; do \
		begun=$$SECONDS; $(MAKE) --no-print-directory $$target || exit; \
		echo "make $$target took $$((SECONDS - begun)) s"; \
	done

lint: ## Formatting, headers, dependencies, and clippy with warnings denied
	$(CARGO) fmt --all --check
	@scripts/check-headers
	@scripts/check-removals
	shellcheck --external-sources scripts/run-tests scripts/check-removals
	$(CARGO) deny check bans licenses sources
	$(CARGO) clippy --workspace --all-targets -- -D warnings

unit: ## Unit and integration tests of every crate but the end-to-end ones
	@scripts/run-tests unit $(TESTS)

sim: ## Simulate groups of masters and their faults: make sim SEEDS=N [FROM=SEED]
	SKIFF_SIM_SEEDS=$(or $(SEEDS),2000) SKIFF_SIM_FROM=$(or $(FROM),0) $(CARGO) test -p skiff-store --lib sim::all_seeds -- --nocapture

faults: build ## Real masters killed, paused, cut off and out of disk: make faults [SECONDS=600] [ROUNDS=200] [SEED=N]
	SKIFF_FAULT_SECONDS=$(or $(SECONDS),600) SKIFF_KILL_ROUNDS=$(or $(ROUNDS),200) $(if $(SEED),SKIFF_FAULT_SEED=$(SEED)) \
		$(CARGO) test -p skiff-tests --test faults -- --test-threads=1 --nocapture

gateway-conformance: build ## Upstream's Gateway API conformance suite in a lab; needs Go
	@scripts/gateway-conformance

etcd: ## The API server's tests on Debian's etcd-server
	@scripts/run-tests etcd $(TESTS)

e2e: build ## End-to-end tests: real binaries, kubectl and Docker; all or TESTS="NAME ..."
	@scripts/run-tests e2e $(TESTS)

# With --examples, dependencies have the same features as for clippy, which has checked them.
doc: ## API documentation with warnings denied
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --lib --bins --examples

bench: test-deps images ## Measure, all or BENCHES="NAME ..."; bench/README.md has the method and the figures
	@scripts/install-deps --bench
	$(CARGO) build --release --bins
	for name in $(BENCHES); do target/release/$$name || exit; done

deps:
	@scripts/install-deps

test-deps:
	@scripts/install-deps --tests

images:
	@scripts/build-images
