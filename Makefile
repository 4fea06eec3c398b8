# Builds, starts, tests and checks HelixFlow. `make` lists the everyday targets, `make help-all` also those in tests/make.

# The paths below need this target folder, so the environment must not override it.
export CARGO_TARGET_DIR := $(CURDIR)/target
# RUSTFLAGS would replace the flags of .cargo/config.toml.
unexport RUSTFLAGS

# The Cargo profile of `release`, the verifications and the benchmarks: release or dist.
PROFILE := release
# Extra arguments for the program that a target starts: make up ARGS="--nodes 2".
ARGS ?=
# The test programs that `test-rust` builds and runs, with `lib` for the unit tests: make test-rust TEST=policy. All by default.
TEST :=
# The test programs without real clusters, real models or long simulations.
QUICK_TESTS := actors client devices env files fleet gpu linearizability node physics policy scheduling text
# `check` tests the crates that differ from this commit: make check SINCE=origin/main.
SINCE := HEAD

DEBUG   := $(CARGO_TARGET_DIR)/debug/helixflow
RELEASE := $(CARGO_TARGET_DIR)/$(PROFILE)/helixflow
PYTEST   = $(DEPLOYMENT)/bin/pytest -p no:cacheprovider --tb=short

include $(addprefix tests/make/,tools.mk generate.mk verify.mk bench.mk)

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help help-all up install release dist deb artifacts build build-selected cache-dependencies check test test-rust test-deployment test-tools verify fmt lint lint-python lint-javascript docs site audit prune clean

help: FILES := Makefile
help-all: FILES := $(MAKEFILE_LIST)
help help-all:
	@awk 'FNR == 1 && NR > 1 { print "\n" FILENAME } /^[a-z-]+:/ { name = $$1; sub(":", "", name) } \
	    /^[a-z]/ && sub(".* ## ", "") { printf "  make %-26s %s\n", name, $$0 }' $(FILES)
	@test $@ = help-all || printf '\nmake help-all also lists benchmarks, long verifications and tools.\n'

# Selecting the workspace and one small test gives the dependencies the features of `build`, so that `make test` reuses all of this.
up: ## Build and run a local cluster in the foreground; Ctrl-C stops it
	cargo build --workspace --bin helixflow --test linearizability --locked
	@echo "The binary is $(DEBUG); make install puts an optimised one on the PATH."
	@exec $(DEBUG) up $(ARGS)

install: ## Install the binary `helixflow` into cargo's bin folder
	cargo install --locked --path cli

release:
	cargo build --profile $(PROFILE) --locked --package helixflow

# The build script does not notice a new commit by itself.
ifneq ($(filter dist deb artifacts,$(MAKECMDGOALS) $(PROFILE)),)
export HELIXFLOW_COMMIT ?= $(shell git --git-dir=.git describe --always --abbrev=8 --exclude='*' --dirty 2>/dev/null)
endif

dist: ## Build target/dist/helixflow with link-time optimisation, for the package and the container image
	cargo build --profile dist --locked --package helixflow

# The package and the files of a release have the profile dist, unless the command line names another.
DEB_PROFILE := $(if $(filter command line,$(origin PROFILE)),$(PROFILE),dist)
deb: $(if $(filter dev,$(DEB_PROFILE)),build,$(if $(filter dist,$(DEB_PROFILE)),dist,release))
deb: $(BIN)/cargo-deb ## Build a package for Debian and Ubuntu with that binary and the systemd units; PROFILE=dev or release is quicker
	$(BIN)/cargo-deb --no-build --profile $(DEB_PROFILE) $(if $(filter dev,$(DEB_PROFILE)),--strip --fast) --package helixflow \
	    --output $(CARGO_TARGET_DIR)/helixflow.deb

ARTIFACTS := $(CARGO_TARGET_DIR)/artifacts
TRIPLE    := $(shell uname -m)-unknown-linux-gnu

# Zig compiles and links against an old glibc, whichever this machine has.
artifacts: export PATH := $(PACKAGING)/bin:$(PATH)
artifacts: $(PACKAGING)/installed $(BIN)/cargo-deb $(BIN)/helm ## Build the files of a release into target/artifacts, for glibc 2.28 and later; PROFILE=dev or release is quicker
	CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_DEV_STRIP=true CARGO_INCREMENTAL=0 \
	    cargo zigbuild --profile $(DEB_PROFILE) --locked --package helixflow --target $(TRIPLE).2.28
	rm -rf $(ARTIFACTS) && mkdir $(ARTIFACTS)
	$(BIN)/cargo-deb --no-build --no-strip --variant portable --profile $(DEB_PROFILE) --target $(TRIPLE) --package helixflow \
	    $(if $(filter dev,$(DEB_PROFILE)),--fast) --output $(ARTIFACTS)/
	tests/scripts/make_artifacts.sh $(CARGO_TARGET_DIR)/$(TRIPLE)/$(patsubst dev,debug,$(DEB_PROFILE))/helixflow $(ARTIFACTS)

# Builds the whole workspace because cargo would rebuild a smaller selection with other features.
BUILD := cargo build --workspace --lib --bins --tests --locked
build: ## Build the debug binary and all tests
	$(BUILD)

# The next .ci/run on this machine starts with these dependencies, also in another checkout.
cache-dependencies: build
	python3 -B tests/scripts/dependency_cache.py save $(BUILD)

# Cargo's options for the packages and the targets of `test-rust`.
export TEST_SELECTION := --workspace $(patsubst --test=lib,--lib --bins,$(if $(TEST),$(addprefix --test=,$(TEST)),--tests))

# Cargo does not know that `devices` and `product` load the NVML stub, and that `product` starts the binary.
build-selected:
	$(if $(filter --test=devices --test=product,$(TEST_SELECTION)),cargo build --locked --lib \
	    $(if $(filter --test=product,$(TEST_SELECTION)),--bins) $(filter-out --lib --bins,$(TEST_SELECTION)))

check: ## Format and lint everything, and run the quick tests of the changed crates: what to run before each commit
	$(MAKE) --no-print-directory fmt
	$(MAKE) --no-print-directory lint
	selection=$$(python3 -B tests/scripts/changed_crates.py "$(SINCE)" $(QUICK_TESTS)) && \
	    NEXTEST_PROFILE=quick $(MAKE) --no-print-directory test-rust TEST_SELECTION="$$selection"

test: ## Install what the tests need, and run them all
test-rust: ## Only the Rust tests; TEST selects programs, and ARGS goes to cargo-nextest: make test-rust TEST=policy ARGS=quotas
test-deployment: ## Only the tests of alerts, dashboards, the Helm chart, Terraform and the build scripts; ARGS goes to pytest
test: cache-dependencies
test-deployment: build
test-rust: $(if $(filter --tests,$(TEST_SELECTION)),build,build-selected)
test test-rust test-deployment: model test-tools
	$(PYTHON) -B tests/scripts/run_tests.py $(@:test-%=%) $(ARGS)

# The tests of a program that cannot be installed are skipped.
test-tools: $(VENV)/installed $(DEPLOYMENT)/installed $(SITE_BUILDER)/installed $(BIN)/cargo-nextest
	-@$(MAKE) --no-print-directory --silent --keep-going tools stores deployment-tools litellm

verify: ## Run every long verification that this machine can run; a stopped run goes on. ARGS=--help lists the options
	@exec python3 -B tests/scripts/verify_all.py $(ARGS)

PYTHON_SOURCES := tests node/src/attached/probe

fmt: $(DEPLOYMENT)/installed ## Format every source file
	cargo fmt --all
	$(DEPLOYMENT)/bin/ruff format $(PYTHON_SOURCES)

lint: lint-python lint-javascript ## Run clippy with warnings denied, and check the style and the types of Python and JavaScript
	cargo clippy --workspace --all-targets --locked -- --deny warnings

lint-python: $(DEPLOYMENT)/installed
	$(DEPLOYMENT)/bin/ruff check $(PYTHON_SOURCES)
	$(DEPLOYMENT)/bin/ruff format --check $(PYTHON_SOURCES)
	$(DEPLOYMENT)/bin/mypy

lint-javascript: $(JS_LINTERS)/installed
	cp tests/scripts/lint_packages/eslint.config.mjs $(JS_LINTERS)
	$(JS_LINTERS)/node_modules/.bin/eslint --config $(JS_LINTERS)/eslint.config.mjs --max-warnings 0 coordinator/src/console tests
	$(JS_LINTERS)/node_modules/.bin/tsc --project coordinator/src/console/jsconfig.json
	$(JS_LINTERS)/node_modules/.bin/tsc --project coordinator/src/console/jsconfig.json --strict --checkJs false

# With the examples, dependencies have the same features as for `lint`, and are not checked again.
docs: ## Build the documentation of the crates with warnings denied
	RUSTDOCFLAGS="--cfg tokio_unstable --deny warnings" cargo doc --workspace --lib --bins --examples --no-deps --locked

site: $(SITE_BUILDER)/installed ## Build the manual into target/site, with warnings denied; SOURCE_URL is where its links to source files lead
	PYTHONPATH=tests/scripts $(SITE_BUILDER)/bin/python -B -m zensical build --clean --strict

audit: $(BIN)/cargo-deny ## Check the dependencies for bans, licences, sources and, with network access, security advisories
	cargo fetch --locked
	$(BIN)/cargo-deny --offline check --hide-inclusion-graph bans licenses sources
	@if $(BIN)/cargo-deny fetch db; then $(BIN)/cargo-deny --offline check advisories; \
	else echo "NOT CHECKED: security advisories, because their database cannot be fetched"; fi

prune: ## Free disk space: remove the incremental caches, and the debug artifacts that `build` and `lint` no longer use
	python3 -B tests/scripts/prune_target.py $(CARGO_TARGET_DIR)/debug

clean: ## Remove target/ with everything built, fetched or installed there
	rm -rf $(CARGO_TARGET_DIR)
