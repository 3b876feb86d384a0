# Holdfast's commands. `make` alone lists them.
#
# CARGO_TARGET_DIR keeps what is built outside the clone. RocksDB is compiled once for the machine (scripts/rocksdb).

CARGO ?= cargo
# Further arguments, such as `make dev ARGS='--data-dir /tmp/holdfast'` or `make test ARGS='--test tidy'`.
ARGS ?=
# Where `make soak` leaves its figures and logs.
SOAK_OUT ?= $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)/soak

.DEFAULT_GOAL := help
# The folder of the optimised build.
OPTIMISED = $(or $(CARGO_TARGET_DIR),target)
# The build for tests and for work on the sources: the project's own crates are not optimised. It has a target folder of its own, so that
# `make dev`, `make bench` and deploy/region/start never take its binary.
QUICK_DIR ?= $(OPTIMISED)/quick
QUICK = --release --locked --workspace --target-dir '$(QUICK_DIR)' --config .config/quick.toml
# The build for long searches for faults: optimised, and with the assertions of the tests. It shares their folder and their dependencies.
CHECKED = --release --locked --workspace --target-dir '$(QUICK_DIR)' --config .config/assertions.toml
# benches/compare is a workspace of its own.
COMPARE_MANIFEST = --manifest-path benches/compare/Cargo.toml
COMPARE = --release --locked $(COMPARE_MANIFEST) --target-dir '$(OPTIMISED)'
# The packages for other languages and the conformance suite. Each has a script `check`, which installs its own dependencies.
SDKS ?= typescript python conformance
export HOLDFAST_SDK_CACHE ?= $(abspath $(OPTIMISED))/sdk
# What they are tested against, from a target folder.
programs = HOLDFAST_BIN='$(abspath $(1))/release/holdfast' HOLDFAST_EXAMPLES='$(abspath $(1))/release/examples'

.PHONY: help setup setup-build dev run image deb manifests test test-sdk test-deploy test-console test-governance soak soak-sdk soak-deploy soak-console soak-governance screenshots chaos sim fuzz bench compare lint fmt

help: ## Lists the targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Installs what building, testing and linting need: libclang, a C++ compiler, strace, faketime, python3-venv, hey, wrk, chromium, promtool, cargo-nextest.
	@scripts/setup build test lint

setup-build:
	@scripts/setup build

dev: setup-build ## Starts one node without configuration. ARGS are those of `holdfast dev`.
	$(CARGO) run --release --locked --bin holdfast -- dev $(ARGS)

run: setup-build ## Builds without optimisation and runs `holdfast` with ARGS, such as `make run ARGS='ctl --help'`.
	$(CARGO) run --bin holdfast $(filter-out --workspace,$(QUICK)) -- $(ARGS)

image: ## Builds the container image, with podman.
	@scripts/setup build image
	$(CARGO) build --release --locked --bin holdfast
	scripts/image '$(OPTIMISED)/release/holdfast' $(ARGS)

deb: ## Builds the Debian package.
	@scripts/setup build deb
	$(CARGO) build --release --locked --bin holdfast
	scripts/deb '$(OPTIMISED)/release/holdfast' $(ARGS)

manifests: ## Renders deploy/kubernetes from the chart.
	deploy/kubernetes/render

test: ## Runs every test but the long ones, on an unoptimised build. ARGS filter by name.
	@scripts/setup build test
	$(CARGO) nextest run $(QUICK) $(ARGS)
	$(if $(ARGS),,$(CARGO) test $(QUICK) --doc --quiet)
	$(if $(ARGS),,$(CARGO) test $(COMPARE) --quiet)
	$(if $(ARGS),,$(MAKE) test-sdk test-deploy test-console test-governance)

test-sdk: ## Tests the TypeScript and Python packages, and runs the conformance suite. SDKS=python selects one of the three.
	@scripts/setup build test
	$(CARGO) build $(QUICK) --bins --examples
	for sdk in $(SDKS); do $(call programs,$(QUICK_DIR)) sdk/$$sdk/check test || exit; done

test-deploy: ## Tests the image, the chart, the compose file, dashboards and traces. ARGS are pytest's.
	@scripts/setup build test image
	$(CARGO) build $(QUICK) --bins
	$(call programs,$(QUICK_DIR)) tests/deploy/check test $(ARGS)

test-console: ## Tests the console, in a browser and over HTTP. ARGS name test files.
	@scripts/setup build test
	$(CARGO) build $(QUICK) --bins
	$(call programs,$(QUICK_DIR)) tests/console/check test $(ARGS)

test-governance: ## Tests inventory, reports, reconciliation and incidents with other projects' programs. ARGS are pytest's.
	@scripts/setup build test
	$(CARGO) build $(QUICK) --bins --examples
	$(call programs,$(QUICK_DIR)) tests/governance/check test $(ARGS)

screenshots: ## Takes the pictures of docs/guides/console.md.
	@scripts/setup build test
	$(CARGO) build --release --locked --bin holdfast
	$(call programs,$(OPTIMISED)) tests/console/check screenshots

soak: ## Runs the long tests (minutes to hours each). ARGS filter by name.
	@scripts/setup build test
	@mkdir -p '$(SOAK_OUT)'
	@echo 'soak: figures and logs go to $(SOAK_OUT)'
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(CARGO) nextest run --release --locked --workspace --profile soak --no-tests=warn $(ARGS)
	$(if $(ARGS),,$(MAKE) soak-console soak-governance soak-deploy)

soak-deploy: ## Tests the Debian package in a new system and `cargo install` (an hour), and measures traces. ARGS are pytest's.
	@scripts/setup build test image deb soak
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --bin holdfast
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,$(OPTIMISED)) tests/deploy/check soak $(ARGS)

soak-sdk: ## Kills services, store nodes and sagas at random, and measures every middleware.
	@scripts/setup build test
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --workspace --bins --examples
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,$(OPTIMISED)) sdk/conformance/check soak $(ARGS)

soak-console: ## Shows every page in every state, loses nodes and regions, and measures the console's cost.
	@scripts/setup build test
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --bin holdfast
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,$(OPTIMISED)) tests/console/check soak $(ARGS)

soak-governance: ## Reconciles ten million effects, measures the cost of reports, and opens them in LibreOffice. ARGS are pytest's.
	@scripts/setup build test soak
	@mkdir -p '$(SOAK_OUT)'
	$(CARGO) build --release --locked --bin holdfast
	HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(call programs,$(OPTIMISED)) tests/governance/check soak $(ARGS)

chaos: ## Breaks three regions of real processes for 10 minutes under load, and judges. ARGS are its flags: --help lists them.
	@scripts/setup build test
	$(CARGO) build $(CHECKED) --bins
	'$(QUICK_DIR)/release/holdfast-chaos' --out '$(or $(CARGO_TARGET_DIR),$(CURDIR)/target)/chaos' $(ARGS)

sim: ## Simulates random faults, from SEED= on if it is given, until a promise breaks or MINUTES=10 are over.
	@scripts/setup build test
	@mkdir -p '$(SOAK_OUT)'
	SEED="$${SEED:-$$(date +%s)}" HOLDFAST_SOAK_OUT='$(SOAK_OUT)' $(CARGO) nextest run $(CHECKED) --profile soak --no-capture soak_simulation

fuzz: setup-build ## Looks for bytes and for lives that break an assertion, MINUTES=5 for each target, or for TARGET= alone. ARGS are libFuzzer's.
	QUICK_DIR='$(QUICK_DIR)' scripts/fuzz $(ARGS)

bench: setup-build ## Measures: the micro benchmarks, then a whole node with `holdfast bench`. ARGS are those of the latter.
	$(CARGO) bench --locked --workspace
	scripts/bench $(ARGS)

compare: ## Measures Holdfast beside Redis, PostgreSQL and etcd, which it installs. ARGS are its flags: --help lists them.
	@scripts/setup build compare
	$(CARGO) build --release --locked --bin holdfast
	$(CARGO) run $(COMPARE) -- --holdfast '$(OPTIMISED)/release/holdfast' $(ARGS)

lint: ## Checks formatting, lints, types and docs, in all languages; any warning fails.
	@scripts/setup build test lint
	$(CARGO) fmt --all --check
	$(CARGO) fmt $(COMPARE_MANIFEST) --check
	$(CARGO) clippy --release --locked --workspace --all-targets -- -D warnings
	$(CARGO) clippy $(COMPARE) --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --release --locked --workspace --no-deps
	for sdk in $(SDKS); do sdk/$$sdk/check lint || exit; done
	tests/deploy/check lint
	tests/console/check lint
	tests/governance/check lint

fmt: ## Formats the sources.
	$(CARGO) fmt --all
	$(CARGO) fmt $(COMPARE_MANIFEST)
