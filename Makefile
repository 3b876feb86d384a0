# Holdfast's commands. `make` alone lists them.
#
# CARGO_TARGET_DIR keeps what is built outside the clone. RocksDB is compiled or installed once for the machine (scripts/rocksdb).

CARGO ?= cargo
# Further arguments, such as `make dev ARGS='--data-dir /tmp/holdfast'` or `make test ARGS='--test tidy'`.
ARGS ?=
# Where `make soak` leaves its figures and logs.
SOAK_OUT ?= $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)/soak

.DEFAULT_GOAL := help
# The development build is in its folder `debug`, the optimised one in `release`.
BUILDS = $(or $(CARGO_TARGET_DIR),target)
WORKSPACE = --locked --workspace
# For many tests at once: it compiles longer, and the product runs several times as fast.
FAST_CARGO = RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/scripts/rustc-fast' $(CARGO)
# benches/compare is a workspace of its own.
COMPARE_MANIFEST = --manifest-path benches/compare/Cargo.toml
COMPARE = --locked $(COMPARE_MANIFEST) --target-dir '$(BUILDS)'
# The packages for other languages and the conformance suite. Each has a script `check`, which installs its own dependencies.
SDKS ?= python go java typescript conformance
export HOLDFAST_SDK_CACHE ?= $(abspath $(BUILDS))/sdk
# Other systems that the Rust client builds for. Its feature `tls` needs their C compilers.
CLIENT_TARGETS = aarch64-apple-darwin x86_64-pc-windows-gnu
# What they are tested against, `debug` or `release`.
programs = HOLDFAST_BIN='$(abspath $(BUILDS))/$(1)/holdfast' HOLDFAST_EXAMPLES='$(abspath $(BUILDS))/$(1)/examples'
# Chromium aborts requests when the machine's addresses change, as they do in test-machine. So browsers share a lock that it takes alone.
addresses = flock --close --$(1) '$(BUILDS)/addresses.lock'

.PHONY: help setup setup-dev dev run image deb dist manifests test test-system programs test-machine test-sdk test-deploy test-console test-governance test-frameworks soak soak-sdk soak-released soak-deploy soak-console soak-governance screenshots chaos sim fuzz bench compare lint lint-rust lint-others fmt

help: ## Lists the targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Installs at once what building, all tests and linting need. The other targets install their own part.
	@scripts/setup build system lint

setup-dev:
	@scripts/setup dev

dev: setup-dev ## Starts one node without configuration. ARGS are those of `holdfast dev`.
	$(CARGO) run --locked -- dev $(ARGS)

run: setup-dev ## Runs `holdfast` with ARGS, such as `make run ARGS='ctl --help'`.
	$(CARGO) run --locked -- $(ARGS)

image: ## Builds the container image, with podman.
	@scripts/setup build image
	$(CARGO) build --release --locked --bin holdfast
	scripts/image '$(BUILDS)/release/holdfast' $(ARGS)

deb: ## Builds the Debian package.
	@scripts/setup build deb
	$(CARGO) build --release --locked --bin holdfast
	scripts/deb '$(BUILDS)/release/holdfast' $(ARGS)

# Link-time optimisation is not in cargo's profile, where it would add minutes to every test program and example.
dist: ## Builds all files of a release, with checksums. ARGS is their folder.
	@scripts/setup build image deb dist
	program=$$(scripts/optimise) && scripts/dist "$$program" $(ARGS)

manifests: ## Renders deploy/kubernetes from the chart.
	deploy/kubernetes/render

test: ## Runs the product's own tests; needs no root. ARGS filter by name, among all Rust tests.
	@scripts/setup dev test
	$(if $(ARGS),$(CARGO) nextest run $(WORKSPACE) --profile all $(ARGS),$(FAST_CARGO) nextest run $(WORKSPACE))
	$(if $(ARGS),,$(FAST_CARGO) test $(WORKSPACE) --doc --quiet)

test-system: programs ## Runs the tests that need root, browsers, containers, other programs or other languages.
	$(CARGO) test $(COMPARE) --quiet
	$(MAKE) --jobs=2 --output-sync=target --keep-going --old-file=programs test-sdk test-machine test-console test-deploy test-governance

programs:
	@scripts/setup build system image
	$(FAST_CARGO) build $(WORKSPACE) --bins --examples

test-machine: programs ## Runs the Rust tests of `test-system`: faults of disks, clocks and networks, and clients of other projects.
	$(call addresses,exclusive) env $(FAST_CARGO) nextest run $(WORKSPACE) --ignore-default-filter --filterset 'not default() - test(/(^|::)soak_/)' $(ARGS)

test-sdk: programs ## Tests the packages for TypeScript, Python, Go and Java, and runs the conformance suite. SDKS=python selects one of them.
	$(foreach sdk,$(SDKS),$(call programs,debug) $(if $(filter typescript,$(sdk)),$(call addresses,shared)) sdk/$(sdk)/check test &&) true

test-deploy: programs ## Tests the image, the chart, the compose file, dashboards and traces. ARGS are pytest's.
	$(call programs,debug) tests/deploy/check test $(ARGS)

test-console: programs ## Tests the console, in a browser and over HTTP. ARGS name test files.
	$(call programs,debug) $(call addresses,shared) tests/console/check test $(ARGS)

test-governance: programs ## Tests inventory, reports, reconciliation and incidents with other projects' programs. ARGS are pytest's.
	$(call programs,debug) tests/governance/check test $(ARGS)

.PHONY: site
site: ## Builds the manual as a site with search, and checks its contents and links.
	@mdbook=$$(scripts/prebuilt mdbook) && python3 -B -X utf8 scripts/site/build.py "$$mdbook" '$(BUILDS)/site'

screenshots: ## Takes the picture of docs/guides/console.md.
	@scripts/setup build system
	$(CARGO) build --release --locked --bin holdfast
	$(call programs,release) tests/console/check screenshots

soak: ## Runs the long tests (minutes to hours each). ARGS filter by name.
	@scripts/setup build system vault
	@mkdir -p '$(SOAK_OUT)'
	@echo 'soak: figures and logs go to $(SOAK_OUT)'
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(CARGO) nextest run --release --locked --workspace --profile soak --no-tests=warn $(ARGS)
	$(if $(ARGS),,$(MAKE) test-frameworks soak-released soak-console soak-governance soak-deploy)

soak-deploy: ## Tests the chart in a real control plane (needs micromamba), the files of a release in a new system and `cargo install` (an hour), rehearses a release and a shop with a check, and measures traces. ARGS are pytest's.
	@scripts/setup build system image deb soak
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release $(WORKSPACE) --bin holdfast --example conformance
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,release) tests/deploy/check soak $(ARGS)

test-frameworks: programs ## Tests the TypeScript middleware in NestJS, Next.js and on function platforms, receipts with Prisma, Java on Spring Boot 3, and checks the Rust client for macOS and Windows.
	$(call programs,debug) sdk/typescript/check frameworks
	$(call programs,debug) sdk/java/check frameworks
	rustup target add $(CLIENT_TARGETS)
	$(CARGO) clippy --locked --package holdfast-client --features saga,tower $(CLIENT_TARGETS:%=--target %) -- -D warnings

soak-sdk: ## Kills services, store nodes, sagas and workers at random, and measures every middleware.
	@scripts/setup build system haproxy
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --workspace --bins --examples
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,release) sdk/conformance/check soak $(ARGS)
	$(if $(ARGS),,HOLDFAST_SOAK_OUT='$(abspath $(SOAK_OUT))' $(call programs,release) sdk/python/check test -k 'test_celery or test_random_kills')
	$(if $(ARGS),,HOLDFAST_SOAK_OUT='$(abspath $(SOAK_OUT))' $(call programs,release) sdk/typescript/check test bullmq)
	$(if $(ARGS),,HOLDFAST_SOAK_OUT='$(abspath $(SOAK_OUT))' $(call programs,release) sdk/java/check test Kafka)

soak-released: programs ## Runs the guides and examples of the last release against today's packages. ARGS select: --suite go.
	$(call programs,debug) $(call addresses,shared) tests/released/sdk/check soak $(ARGS)

soak-console: ## Shows every page in every state, loses nodes and regions, and measures the console's cost.
	@scripts/setup build system
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --bin holdfast
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,release) tests/console/check soak $(ARGS)

soak-governance: ## Reconciles ten million effects, measures the cost of reports, and opens them in LibreOffice. ARGS are pytest's.
	@scripts/setup build system soak
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --bin holdfast
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,release) tests/governance/check soak $(ARGS)

chaos: ## Breaks three regions of real processes for 10 minutes under load, and judges. ARGS are its flags: --help lists them.
	@scripts/setup build system
	$(FAST_CARGO) build $(WORKSPACE) --bins
	'$(BUILDS)/debug/holdfast-chaos' --out '$(or $(CARGO_TARGET_DIR),$(CURDIR)/target)/chaos' $(ARGS)

sim: ## Simulates random faults, from SEED= on if it is given, until a promise breaks or MINUTES=10 are over.
	@scripts/setup dev test
	@mkdir -p '$(SOAK_OUT)'
	SEED="$${SEED:-$$(date +%s)}" HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(FAST_CARGO) nextest run $(WORKSPACE) --test it --profile soak --no-capture soak_simulation

fuzz: setup-dev ## Looks for bytes and for lives that break an assertion, MINUTES=5 for each target, or for TARGET= alone. ARGS are libFuzzer's.
	scripts/fuzz $(ARGS)

bench: ## Measures: the micro benchmarks, then a whole node with `holdfast bench`. ARGS are those of the latter.
	@scripts/setup build
	$(CARGO) bench --locked --workspace
	scripts/bench $(ARGS)

compare: ## Measures Holdfast beside Redis, PostgreSQL, etcd and nginx, which it installs. ARGS are its flags: --help lists them.
	@scripts/setup build compare
	$(CARGO) build --release --locked --bin holdfast
	$(CARGO) run --release $(COMPARE) -- --holdfast '$(BUILDS)/release/holdfast' $(ARGS)

lint: ## Checks formatting, lints, types and docs, in all languages; any warning fails.
	@scripts/setup build system lint
	$(MAKE) --jobs=2 --output-sync=target lint-rust lint-others

lint-rust:
	$(CARGO) fmt --all --check
	$(CARGO) fmt $(COMPARE_MANIFEST) --check
	$(CARGO) clippy $(WORKSPACE) --all-targets -- -D warnings
	$(CARGO) clippy $(COMPARE) --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc $(WORKSPACE) --no-deps

lint-others: site
	for sdk in $(SDKS); do sdk/$$sdk/check lint || exit; done
	tests/deploy/check lint
	tests/console/check lint
	tests/governance/check lint
	tests/released/sdk/check lint
	actionlint .github/workflows/*.yml

fmt: ## Formats the sources.
	$(CARGO) fmt --all
	$(CARGO) fmt $(COMPARE_MANIFEST)
