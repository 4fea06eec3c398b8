# Generated files: the reference pages, the OpenAPI document, the clients, and the GPU kernels.

.PHONY: reference openapi sdk sdk-version kernels check-kernels

reference: export HELIXFLOW_WRITE_REFERENCE := 1
reference: ## Write the generated pages of the manual: commands, configuration, features and troubleshooting; and the chart's Istio paths
	python3 -B tests/scripts/reference.py
	cargo test --workspace --locked --lib --bins _reference_is_current

openapi: export HELIXFLOW_WRITE_OPENAPI := 1
openapi: ## Write docs/openapi.json, which describes the HTTP interface
	cargo test --workspace --locked --lib the_document_in_the_repository_is_current

SDK := $(CARGO_TARGET_DIR)/sdk

sdk: $(SDK_GENERATOR)/installed ## Generate clients for Python, TypeScript, Go and Java into target/sdk; needs Java 11 or later
	@command -v java || { echo "OpenAPI Generator needs Java: install version 11 or later"; exit 1; }
	rm -rf $(SDK)
	JAVA_OPTS=-Dlog.level=warn $(SDK_GENERATOR)/bin/openapi-generator-cli batch --fail-fast tests/sdk/*.yaml

BASE ?= $(shell git describe --tags --abbrev=0 2>/dev/null)

sdk-version: ## Say whether the next clients are a major, minor or patch version, since the last release or BASE=revision
	@mkdir -p $(CARGO_TARGET_DIR)
	@git show "$(or $(BASE),no release)":docs/openapi.json >$(CARGO_TARGET_DIR)/openapi-base.json || \
	{ echo "Name a revision that has the document: make sdk-version BASE=main"; exit 1; }
	@python3 tests/scripts/sdk_version.py $(CARGO_TARGET_DIR)/openapi-base.json docs/openapi.json

KERNELS      := node/gpu/generated
RECEIPTS     := node/gpu/receipts.txt
KERNELS_HASH  = $$(cat $(sort $(wildcard $(KERNELS)/*)) | sha256sum | cut -c 1-16)

kernels: ## Compile the kernels for GPUs into node/gpu/generated
	node/gpu/generate.sh $(TOOLS)/gpu $(KERNELS)

check-kernels: ## Check that those files are current, and say whether they have run on a GPU
	node/gpu/generate.sh $(TOOLS)/gpu $(CARGO_TARGET_DIR)/kernels
	@diff --brief --recursive $(CARGO_TARGET_DIR)/kernels $(KERNELS) || { echo "The kernels have changed: run make kernels"; exit 1; }
	@for device in cuda hip; do grep "^$(KERNELS_HASH) $$device " $(RECEIPTS) || \
	    echo "NOT CHECKED: these kernels on a GPU; make verify-gpu DEVICE=$$device does that"; done
