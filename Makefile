# `make` alone lists the targets. Each installs what it needs into .venv: see setup.mk. Set-up messages go to stderr, so
# that `make demo ARGS=--json` prints only one JSON document.

ifneq ($(shell uname -s),Linux)
$(error kvmesh runs only on Linux, and this is $(shell uname -s). Use a Linux container, a virtual machine or WSL 2)
endif

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help
# Tests start hundreds of interpreters. Without its bytecode each would compile kvmesh again, which takes up to 3 s.
unexport PYTHONDONTWRITEBYTECODE

# Extra arguments for a target's command: make test ARGS="-k keys", make demo ARGS=--json.
ARGS ?=

include setup.mk

# CORES=192 runs a target as on a host with so many cores: with its transfer lanes and checksum threads.
ifdef CORES
$(if $(shell [[ "$(CORES)" =~ ^[1-9][0-9]*$$ ]] && echo valid),,$(error CORES=$(CORES): give a number, such as CORES=192))
export FAKED_CORES := $(CORES)
export PYTHONPATH := $(CURDIR)/tests/support/faked_cores$(if $(PYTHONPATH),:$(PYTHONPATH))
endif

# The package as links to its source folders, for mypy, import-linter and the engines' own environments.
LINKS := $(CURDIR)/build/links
# Engines find kvmesh's plugins by this metadata. Under the package's own name it would hide the installed version.
LINKS_METADATA := build/links/kvmesh_links-0.dist-info
SOURCE_TESTS := $(addprefix tests/mesh/engines/,test_engine_names.py test_format_variables.py \
	vllm/test_request_inputs.py vllm/test_connector_places.py vllm/test_weight_names.py vllm/test_purge_names.py \
	sglang/test_weight_names.py) tests/mesh/router/test_paths.py
VLLM_CLASSES := .venv/vllm/bin/python -m pytest -q -W default \
	$(addprefix tests/mesh/engines/vllm/,test_real_scheduler.py test_encoder_hooks.py test_newest.py test_families.py \
	test_load_order.py test_real_config.py test_real_sizes.py test_workers.py test_gpu_states.py \
	test_client_inputs.py test_routed_experts.py test_purged_caches.py test_run_command.py) \
	tests/mesh/prompts/test_against_vllm.py $(SOURCE_TESTS)
SGLANG_CLASSES := .venv/sglang/bin/python -m pytest -q tests/sglang tests/mesh/engines/sglang/test_storage*.py \
	tests/mesh/engines/test_engine_names.py

##@ Try it
.PHONY: demo hosts

demo: $(MADE)/demo $(MADE)/package ## two engines share a real model's KV cache; ARGS=--stay: explore it
	@echo "==> demo: a controller, three agents and two engines on loopback" >&2
	@KVMESH_CACHE="$(CURDIR)/.cache" $(BIN)/kvmesh demo $(ARGS)

# -s shows the progress that these tests print. Without root or a tool they are skipped, with the reason.
hosts: $(MADE)/dev $(MADE)/vllm $(MADE)/package ## the quick start and faults, in namespaces; needs root
	@echo "==> hosts: real engines share their KV cache between network namespaces, encrypted" >&2
	@KVMESH_CACHE="$(CURDIR)/.cache" KVMESH_VLLM=.venv/vllm/bin/python $(BIN)/python -m pytest -q -s tests/hosts $(ARGS)

##@ Develop
.PHONY: help setup test check docs links manifests clean distclean

help: ## this list
	@awk -F ':.*## ' '/^##@/ {print gap substr($$0, 5); gap = "\n"} /^[a-z-]+:.*## / {printf "  %-25s %s\n", $$1, $$2}' \
		$(firstword $(MAKEFILE_LIST))

setup: $(MADE)/dev $(MADE)/package ## install the development environment into .venv

# Two pytest workers per core, as far as memory allows (tests/support/workers.py). A worker takes one file at a time.
WORKERS ?= auto
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder
FAST := smoke or not (long or cluster)
test: $(MADE)/dev $(MADE)/package ## the fast tests, or ARGS="tests/cluster -k drain"
	@echo "==> test: $(or $(ARGS),the fast tests)" >&2
	@$(BIN)/python -m pytest $(or $(ARGS),$(PARALLEL) -m "$(FAST)" --durations=10)

check: $(MADE)/dev $(MADE)/package ## ruff, mypy, the import layers and the docs
	@echo "==> check: ruff" >&2
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@echo "==> check: mypy, strict" >&2
	@$(BIN)/mypy -p kvmesh -p benchmarks
	@! ls examples/*.py >/dev/null 2>&1 || $(BIN)/mypy examples/*.py
	@echo "==> check: the layers" >&2
	@PYTHONPATH="$(LINKS)" $(BIN)/lint-imports
	@echo "==> check: the documentation" >&2
	@$(BIN)/python -m tests.docs
	@$(BIN)/python -m tests.docs.reference --check
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict 2>&1 | { grep -v "^INFO" || true; }

docs: $(MADE)/dev $(MADE)/package ## regenerate the reference pages
	@$(BIN)/python -m tests.docs.reference

links: ## build/links, for type checkers and editors
	@mkdir -p build/links/kvmesh
	@find build/links/kvmesh -xtype l -delete
	@for path in $(filter-out %/__pycache__,$(wildcard mesh/*)) transport discovery; do \
		link=build/links/kvmesh/$${path##*/}; test -L $$link || ln -s ../../../$$path $$link || test -L $$link; done
	@mkdir -p $(LINKS_METADATA)
	@printf 'Metadata-Version: 2.1\nName: kvmesh-links\nVersion: 0\n' > $(LINKS_METADATA)/METADATA
	@sed -n '/^\[project.entry-points/,/^$$/ {s/project.entry-points.//; s/"//g; p}' pyproject.toml \
		> $(LINKS_METADATA)/entry_points.txt

manifests: $(MADE)/helm ## render the manifests in deploy/ from the chart
	@PATH="$(CURDIR)/.venv/helm/bin:$$PATH" deploy/render.sh

clean: ## remove caches and build outputs, but keep .venv
	@echo "==> clean: caches and build outputs" >&2
	@rm -rf dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache .coverage .coverage.*
	@find build -mindepth 1 -maxdepth 1 ! -name links -exec rm -rf {} + 2>/dev/null || true
	@find . -path ./.venv -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean ## also remove .venv and the downloaded models
	@rm -rf .venv .cache build kvmesh.egg-info transport/*.so

##@ More tests
.PHONY: test-all test-long test-exclusive stranger coverage test-properties nightly

test-all: test test-long test-exclusive ## test, test-long and test-exclusive

test-long: $(MADE)/dev $(MADE)/package ## the heavy tests, and those with real processes
	@echo "==> test-long: what make test leaves out" >&2
	@$(BIN)/python -m pytest $(PARALLEL) -m "not ($(FAST)) and not exclusive" --durations=10 $(ARGS)

# grep finds the files, because collecting the whole suite takes about as long as these tests.
test-exclusive: $(MADE)/dev $(MADE)/package ## the tests that need a core to themselves
	@echo "==> test-exclusive: without parallel workers" >&2
	@$(BIN)/python -m pytest -m exclusive $$(grep -rlF --include='test_*.py' mark.exclusive tests) $(ARGS)

stranger: ## test and demo as another user; ONLY_PYTHON=3.15: on that
	@"$(PYTHON)" -m tests.stranger $(addprefix --only-python=,$(ONLY_PYTHON)) $(or $(ARGS),test demo)

# One worker a core: traced processes need more CPU time, and starved agents miss their deadlines. For the same reason
# the tests that start real processes are left to make test-long. The commit seeds the order, so a failure repeats.
coverage: WORKERS = logical
coverage: $(MADE)/dev $(MADE)/package ## the in-process tests in random order, with coverage
	@echo "==> coverage: the in-process tests, then the coverage of mesh/ transport/ discovery/" >&2
	@rm -f .coverage .coverage.*
	@$(BIN)/coverage run -m pytest $(PARALLEL) -m "not cluster" \
		--shuffle-files $$((16#$$(git rev-parse --short=7 HEAD))) $(ARGS)
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage report

# Apart from coverage, because tracing slows Hypothesis down.
test-properties: WORKERS = logical
test-properties: $(MADE)/dev $(MADE)/package ## the Hypothesis tests with 600 examples each
	@$(BIN)/python -m pytest $(PARALLEL) -m "hypothesis and not cluster" --hypothesis-profile=nightly --durations=10 $(ARGS)

nightly: $(MADE)/venv ## the slow suites; ARGS=--failed repeats what failed
	@$(BIN)/python -m tests.nightly $(ARGS)

##@ Test with real engines
.PHONY: test-transformers test-vllm test-vllm-classes test-cuda test-clients test-sglang test-newest test-releases
.PHONY: test-newest-transformers test-newest-vllm test-newest-sglang

test-transformers: $(MADE)/other-transformers $(MADE)/package ## the engine on the oldest supported transformers
	@echo "==> test-transformers: $(TRANSFORMERS_OTHER)" >&2
	@.venv/other/bin/python -m pytest -q tests/mesh/engines/transformers $(PARALLEL) \
		-k "not without_arguments and not put_get" $(ARGS)

test-vllm: $(MADE)/gemma $(MADE)/dev $(MADE)/package ## real vLLM servers on a CPU
	@echo "==> test-vllm: $(VLLM)" >&2
	@KVMESH_CACHE="$(CURDIR)/.cache" KVMESH_VLLM=.venv/vllm/bin/python $(BIN)/python -m pytest --durations=20 \
		$(if $(filter tests/%,$(ARGS)),,tests/vllm) $(ARGS)
ifeq ($(strip $(ARGS)),)
	@PYTHONPATH="$(LINKS)" $(VLLM_CLASSES)
endif

test-vllm-classes: $(MADE)/vllm $(MADE)/package ## the connectors on vLLM's scheduler, without a model
	@echo "==> test-vllm-classes: $(VLLM)" >&2
	@PYTHONPATH="$(LINKS)" $(VLLM_CLASSES) $(ARGS)

# Runs a command in a network namespace with only loopback.
OFFLINE := unshare --net --map-root-user bash -c 'ip link set lo up && exec "$$@"' -

test-cuda: $(MADE)/software-gpu $(MADE)/dev $(MADE)/package ## vLLM's CUDA wheel, on a software GPU or a real one
	@echo "==> test-cuda: $(VLLM_CUDA), in a network namespace with only loopback" >&2
	@KVMESH_CUDA="$(CURDIR)/.venv/cuda" $(OFFLINE) $(BIN)/python -m pytest --timeout=900 --durations=10 \
		$(if $(filter tests/%,$(ARGS)),,tests/cuda) $(ARGS)

test-clients: $(MADE)/clients $(MADE)/vllm $(MADE)/dev $(MADE)/package ## real coding agents and SDKs, routed to real vLLM
	@echo "==> test-clients: in a network namespace with only loopback" >&2
	@KVMESH_CLIENTS="$(CURDIR)/.venv/clients" KVMESH_VLLM=.venv/vllm/bin/python $(OFFLINE) \
		$(BIN)/python -m pytest -rP tests/clients $(ARGS)

test-sglang: $(MADE)/sglang $(MADE)/package ## real SGLang servers on a CPU
	@echo "==> test-sglang: $(SGLANG)" >&2
	@PYTHONPATH="$(LINKS)" $(SGLANG_CLASSES) $(ARGS)

# These targets detect API changes in new engine releases. Only the vllm or sglang package itself is installed; its
# dependencies come from the pinned release's environment.
test-newest: test-newest-transformers test-newest-vllm test-newest-sglang test-releases ## the next four targets

test-releases: $(MADE)/dev $(MADE)/package $(MADE)/releases ## the source of each supported vLLM and SGLang release
	@KVMESH_RELEASES="$(RELEASE_FOLDERS)" $(BIN)/python -m pytest -q $(SOURCE_TESTS) $(ARGS)

test-newest-transformers: ## test-transformers on the latest release
	@$(MAKE) --no-print-directory test-transformers TRANSFORMERS_OTHER=transformers

# vLLM 0.36's API server requires meteorjson, which the pinned release does not install.
test-newest-vllm: $(MADE)/vllm $(MADE)/package ## test-vllm-classes on the latest release
	@$(call install-newest,vllm,meteorjson)
	@PYTHONPATH="$(LINKS):.venv/newest/vllm" $(VLLM_CLASSES) $(ARGS)

test-newest-sglang: $(MADE)/sglang $(MADE)/package ## test-sglang on the latest release
	@$(call install-newest,sglang)
	@PYTHONPATH="$(LINKS):.venv/newest/sglang" $(SGLANG_CLASSES) $(ARGS)

install-newest = rm -rf .venv/newest/$(1); \
	$(call pip-of,.venv/$(1)) install --no-deps --target .venv/newest/$(1) $(1) $(2); \
	echo "==> $@: $$(basename .venv/newest/$(1)/$(1)-*.dist-info .dist-info)" >&2

##@ Test under faults
.PHONY: sim fuzz fuzz-parsers soak test-model test-steady test-vm

sim: $(MADE)/dev $(MADE)/package ## discovery under random faults, in virtual time
	@echo "==> sim: discovery in virtual time" >&2
	@$(BIN)/python -m tests.sim $(ARGS)

fuzz: $(MADE)/dev $(MADE)/package ## gossip's decoders on 10 million mutated inputs
	@echo "==> fuzz: mutated gossip packets and streams" >&2
	@$(BIN)/python -m tests.fuzz $(or $(ARGS),--inputs 10000000)

# Each harness runs even if an earlier one has found a bug. Those that reach the C modules then run under sanitizers.
FUZZ_PARSERS := $(BIN)/python -m tests.fuzz.parsers
fuzz-parsers: $(MADE)/dev $(MADE)/package $(MADE)/atheris ## the other parsers, for minutes; ARGS="wire --guided"
	@echo "==> fuzz-parsers: in a network namespace with only loopback" >&2
ifeq ($(strip $(ARGS)),)
	@status=0; guided=$$(test ! -d .venv/atheris/atheris || echo --guided); \
	for harness in wire node files router; do \
		PYTHONPATH=.venv/atheris $(OFFLINE) $(FUZZ_PARSERS) $$harness --seconds 180 $$guided || status=1; done; \
	for harness in c wire; do \
		$(OFFLINE) tests/fuzz/parsers/sanitized.sh $(FUZZ_PARSERS) $$harness --seconds 90 || status=1; done; \
	exit $$status
else
	@PYTHONPATH=.venv/atheris $(OFFLINE) $(FUZZ_PARSERS) $(ARGS)
endif

soak: $(MADE)/dev $(MADE)/package ## real agents under faults; ARGS=--churn: an hour of churn
	@echo "==> soak: real agents under faults; every byte that is delivered is checked" >&2
ifeq ($(strip $(ARGS)),)
	@$(BIN)/python -m tests.soak --minutes 5 --encrypted
	@$(BIN)/python -m tests.soak --minutes 5
	@$(BIN)/python -m tests.soak --flips 1000000
	@$(BIN)/python -m pytest -q tests/soak/test_churn.py
else
	@$(BIN)/python -m tests.soak $(ARGS)
endif

# The two Hypothesis searches get a separate run: among other tests, xdist gives both to the same worker.
test-model: $(MADE)/dev $(MADE)/package ## purge, drain and restarts against a model
	@$(BIN)/python -m pytest -q -n 2 tests/mesh/agent/tiers/test_cluster_model.py -k "not random_operations" $(ARGS)
	@$(BIN)/python -m pytest --long-form -v -n 2 tests/mesh/agent/tiers/test_cluster_model.py \
		-k random_operations $(ARGS)
	@$(BIN)/python -m pytest --long-form -q -n 2 tests/days/test_purged_traffic.py $(ARGS)

test-steady: $(MADE)/dev $(MADE)/package ## full caches and rollouts against a plain LRU
	@$(BIN)/python -m pytest --long-form -q -n 2 tests/steady $(ARGS)

test-vm: $(MADE)/dev $(MADE)/package $(MADE)/vm ## RDMA, systemd, a power cut, NFS, SMB and NUMA, in QEMU
	@echo "==> test-vm: Debian's kernel under software emulation, without a NIC" >&2
	@KVMESH_VM="$(CURDIR)/.venv/vm" $(BIN)/python -m pytest -q -s tests/vm $(ARGS)

##@ Test deployments
.PHONY: test-install test-helm test-kubernetes test-pods test-image test-ray test-workflows

test-install: $(MADE)/dev $(MADE)/package ## versions, upgrades and the plain install
	@echo "==> test-install: pip installs kvmesh outside this folder" >&2
	@KVMESH_TEST_INSTALL=1 $(BIN)/python -m pytest -q -rP tests/deploy/test_install.py $(ARGS)

test-helm: $(MADE)/dev $(MADE)/package $(MADE)/helm ## lint and render the Helm chart
	@PATH="$(CURDIR)/.venv/helm/bin:$$PATH" $(BIN)/python -m pytest -q tests/deploy/test_helm.py -k "not install" $(ARGS)

test-kubernetes: $(MADE)/dev $(MADE)/package $(MADE)/helm $(MADE)/kubernetes ## install the chart on a kube-apiserver
	@PATH="$(CURDIR)/.venv/helm/bin:$(CURDIR)/.venv/kubernetes/bin:$$PATH" $(BIN)/python -m pytest -q tests/deploy/test_helm.py $(ARGS)

POD_PROGRAMS := $(CURDIR)/.venv/helm/bin:$(CURDIR)/.venv/kubernetes/bin:$(CURDIR)/.venv/kubelet/bin
test-pods: $(addprefix $(MADE)/,dev package helm kubernetes pod-images) ## the chart on real kubelets, under QEMU; run it alone
	@echo "==> test-pods: two nodes under software emulation, in a network namespace of their own" >&2
	@PATH="$(POD_PROGRAMS):$(CURDIR)/$(BIN):$$PATH" KVMESH_PODS="$(CURDIR)/.venv/pods" unshare --net \
		$(BIN)/python -m pytest -v -s --exitfirst tests/pods $(ARGS)

test-image: $(MADE)/dev $(MADE)/package ## build the image with buildah, and start an agent
	@KVMESH_TEST_IMAGE=1 $(BIN)/python -m pytest -q tests/deploy/test_image.py $(ARGS)

test-ray: $(MADE)/dev $(MADE)/demo $(MADE)/package $(MADE)/ray ## the Ray example on a local cluster
	@KVMESH_RAY="$(CURDIR)/.venv/ray" $(BIN)/python -m pytest -q tests/deploy/test_ray.py $(ARGS)

test-workflows: $(MADE)/actionlint ## check the GitHub workflows with actionlint
	@.venv/actionlint/bin/actionlint .github/workflows/*.yaml

##@ Measure
.PHONY: bench bench-connectors bench-serving replay-tables

bench: $(MADE)/demo $(MADE)/package $(MADE)/bench ## the micro-benchmarks, each beside its baseline
	@echo "==> bench: each figure beside a baseline measured in the same run" >&2
	@KVMESH_CACHE="$(CURDIR)/.cache" KVMESH_VLLM="$(wildcard .venv/vllm/bin/python)" $(BIN)/python -m benchmarks $(ARGS)

bench-connectors: $(addprefix $(MADE)/,demo package releases serving) ## each connector's CPU and GIL time in vLLM
	@echo "==> bench-connectors: kvmesh, vLLM's offloading and LMCache on vLLM's scheduler" >&2
	@$(BIN)/python -m benchmarks.engines.cost $(ARGS)

bench-serving: $(MADE)/demo $(MADE)/package $(MADE)/vllm $(MADE)/serving ## vLLM under load, with kvmesh and its rivals
	@echo "==> bench-serving: $(VLLM) with kvmesh, its own offloading, LMCache, Mooncake and Dynamo" >&2
	@KVMESH_CACHE="$(CURDIR)/.cache" $(BIN)/python -m benchmarks.serving $(ARGS)

replay-tables: $(MADE)/demo $(MADE)/package ## regenerate the tables of benchmarks/replays.md
	@$(BIN)/python -m benchmarks.replay_tables $(ARGS)

##@ Release
.PHONY: version image dist

# All artifacts have one version, which for a release omits the commit. The recipes adapt it, because a chart's version
# must be SemVer and an image tag cannot have a plus sign.
VERSION = $(shell $(BIN)/python setup.py --version | sed -E 's/^([0-9.]+)[+].*/\1/')
IMAGE ?= kvmesh
BUILDER ?= $(firstword $(foreach program,docker podman buildah,$(shell command -v $(program))))

version: $(MADE)/venv ## print the version of this commit
	@echo "$(VERSION)"

image: $(MADE)/venv ## the container image, as IMAGE:VERSION
	@test -n "$(BUILDER)" || { echo "make image needs docker, podman or buildah" >&2; exit 1; }
	@version="$(VERSION)"; $(BUILDER) build --file deploy/Containerfile --tag "$(IMAGE):$${version/+/_}" \
		--build-arg KVMESH_BUILD_VERSION="$$version" --label org.opencontainers.image.version="$$version" $(ARGS) . >&2; \
		echo "$(IMAGE):$${version/+/_}"

dist: $(MADE)/venv $(MADE)/helm ## the sdist, the wheel and the chart, in dist/
	@rm -rf dist
	@KVMESH_BUILD_VERSION="$(VERSION)" $(BIN)/python -c 'from setuptools import build_meta; build_meta.build_sdist("dist")' >/dev/null
	@rm -rf kvmesh.egg-info # in this folder, its version would hide that of the installed package
	@$(PIP) wheel --no-deps --no-build-isolation --wheel-dir dist dist/*.tar.gz
	@version="$(VERSION)"; .venv/helm/bin/helm package deploy/helm --destination dist \
		--version "$${version/.dev/-dev.}" --app-version "$$version" >/dev/null
	@ls dist/*
