# Builds, starts, tests and checks HelixFlow. `make` lists the everyday targets, `make help-all` also those in tests/make.

# The paths below need this target folder, so the environment must not override it.
export CARGO_TARGET_DIR := $(CURDIR)/target
# RUSTFLAGS would replace the flags of .cargo/config.toml.
unexport RUSTFLAGS

# The Cargo profile of `up`, `release`, the verifications and the benchmarks: release or dist.
PROFILE := release
# Extra arguments for the program that a target starts: make up ARGS="--nodes 2".
ARGS ?=
# The test programs that `test-rust` builds and runs, with `lib` for the unit tests: make test-rust TEST=policy. All by default.
TEST :=
# The test programs without real clusters, real models or long simulations.
QUICK_TESTS := lib actors client devices env files fleet gpu linearizability node physics policy scheduling text

DEBUG   := $(CARGO_TARGET_DIR)/debug/helixflow
RELEASE := $(CARGO_TARGET_DIR)/$(PROFILE)/helixflow
PYTEST   = $(DEPLOYMENT)/bin/pytest -p no:cacheprovider --tb=short

include $(addprefix tests/make/,tools.mk generate.mk verify.mk bench.mk)

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help help-all up install release dist deb build build-selected check test test-rust test-deployment test-tools fmt lint lint-python docs audit prune clean

help: FILES := Makefile
help-all: FILES := $(MAKEFILE_LIST)
help help-all:
	@awk 'FNR == 1 && NR > 1 { print "\n" FILENAME } /^[a-z-]+:/ { name = $$1; sub(":", "", name) } \
	    /^[a-z]/ && sub(".* ## ", "") { printf "  make %-26s %s\n", name, $$0 }' $(FILES)
	@test $@ = help-all || printf '\nmake help-all also lists benchmarks, long verifications and tools.\n'

up: release ## Build and run a local cluster in the foreground; Ctrl-C stops it
	@echo "The binary is $(RELEASE); make install puts it on the PATH."
	@exec $(RELEASE) up $(ARGS)

install: ## Install the binary `helixflow` into cargo's bin folder
	cargo install --locked --path cli

release:
	cargo build --profile $(PROFILE) --locked --package helixflow

dist: ## Build target/dist/helixflow with link-time optimisation, for the package and the container image
	cargo build --profile dist --locked --package helixflow

# The package has the profile dist, unless the command line names another.
DEB_PROFILE := $(if $(filter command line,$(origin PROFILE)),$(PROFILE),dist)
deb: $(if $(filter dev,$(DEB_PROFILE)),build,$(if $(filter dist,$(DEB_PROFILE)),dist,release))
deb: $(BIN)/cargo-deb ## Build a package for Debian and Ubuntu with that binary and the systemd units; PROFILE=dev or release is quicker
	$(BIN)/cargo-deb --no-build --profile $(DEB_PROFILE) $(if $(filter dev,$(DEB_PROFILE)),--strip --fast) --package helixflow \
	    --output $(CARGO_TARGET_DIR)/helixflow.deb

# Builds the whole workspace because cargo would rebuild a smaller selection with other features.
build: ## Build the debug binary and all tests
	cargo build --workspace --lib --bins --tests --locked

export CARGO_TEST_TARGETS := $(patsubst --test=lib,--lib --bins,$(if $(TEST),$(addprefix --test=,$(TEST)),--tests))

# Cargo does not know that `devices` and `product` load the NVML stub, and that `product` starts the binary.
build-selected:
	$(if $(filter devices product,$(TEST)),cargo build --workspace --locked --lib $(if $(filter product,$(TEST)),--bins) \
	    $(filter --test=%,$(CARGO_TEST_TARGETS)))

check: ## Format, lint and run the quick tests: what to run before each commit
	$(MAKE) --no-print-directory fmt
	$(MAKE) --no-print-directory lint
	NEXTEST_PROFILE=quick $(MAKE) --no-print-directory test-rust TEST="$(QUICK_TESTS)"

test: ## Install what the tests need, and run them all
test-rust: ## Only the Rust tests; TEST selects programs, and ARGS goes to cargo-nextest: make test-rust TEST=policy ARGS=quotas
test-deployment: ## Only the tests of alerts, dashboards, the Helm chart and Terraform; ARGS goes to pytest
test test-deployment: build
test-rust: $(if $(TEST),build-selected,build)
test test-rust test-deployment: model test-tools
	$(PYTHON) -B tests/scripts/run_tests.py $(@:test-%=%) $(ARGS)

# The tests of a program that cannot be installed are skipped.
test-tools: $(VENV)/installed $(DEPLOYMENT)/installed $(BIN)/cargo-nextest
	-@$(MAKE) --no-print-directory --silent --keep-going tools stores deployment-tools litellm

fmt: $(DEPLOYMENT)/installed ## Format every source file
	cargo fmt --all
	$(DEPLOYMENT)/bin/ruff format tests

lint: lint-python ## Run clippy with warnings denied, and check the style and the types of Python
	cargo clippy --workspace --all-targets --locked -- --deny warnings

lint-python: $(DEPLOYMENT)/installed
	$(DEPLOYMENT)/bin/ruff check tests
	$(DEPLOYMENT)/bin/ruff format --check tests
	$(DEPLOYMENT)/bin/mypy

# With the examples, dependencies have the same features as for `lint`, and are not checked again.
docs: ## Build the documentation with warnings denied
	RUSTDOCFLAGS="--cfg tokio_unstable --deny warnings" cargo doc --workspace --lib --bins --examples --no-deps --locked

audit: $(BIN)/cargo-deny ## Check the dependencies for bans, licences, sources and, with network access, security advisories
	cargo fetch --locked
	$(BIN)/cargo-deny --offline check --hide-inclusion-graph bans licenses sources
	@if $(BIN)/cargo-deny fetch db; then $(BIN)/cargo-deny --offline check advisories; \
	else echo "NOT CHECKED: security advisories, because their database cannot be fetched"; fi

prune: ## Free disk space: remove the incremental caches, and the debug artifacts that `build` and `lint` no longer use
	python3 -B tests/scripts/prune_target.py $(CARGO_TARGET_DIR)/debug

clean: ## Remove target/ with everything built, fetched or installed there
	rm -rf $(CARGO_TARGET_DIR)
