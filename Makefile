# `make` alone shows the targets.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip install --quiet

# Further dependency groups of pyproject.toml for .venv, as in `make test WITH=pytorch`.
WITH ?=
READY := $(VENV)/.ready $(WITH:%=$(VENV)/.with-%)

# Slow tests are clustered, so the process that finishes first takes over tests from the other.
PYTEST := $(BIN)/python -m pytest -n 2 --dist worksteal

# Empty counts as not set. Without bytecode, each of the hundreds of processes that tests start would compile the
# package again.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help setup demo test check docs chaos test-all simulate wheel oldest browser compose kubernetes windows gpu bench large-data large-model proto formats clean

# Targets marked with ### are those that a newcomer needs first.
help:
	@echo "To begin with:"
	@awk -F':.* ### ' '/^[a-z-]+:.* ### /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@printf '\nFurther checks and tools:\n'
	@awk -F':.* ## ' '/^[a-z-]+:.* ## /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(READY) ### create .venv with everything that demo and tests need

# An existing .venv keeps its interpreter. Compiling all packages, most of which are never imported, would double the time.
$(VENV)/.ready: pyproject.toml hatch_build.py
	@echo "Installing paramserver and its libraries into $(VENV), which takes some minutes the first time."
	[ -x $(BIN)/pip ] || $(PYTHON) -m venv --clear $(VENV)
	$(PIP) --upgrade 'pip>=25.1'
	$(PIP) --no-compile --editable '.[all]' --group dev
	touch $@

$(VENV)/.with-%: $(VENV)/.ready
	$(PIP) --no-compile --group $*
	touch $@

demo: $(READY) ### show what a parameter server does: 1 server and 4 workers as processes (under a minute)
	$(BIN)/paramserver demo

test: $(READY) ### run the main tests (five minutes on two cores); WITH=pytorch adds those of PyTorch
	$(PYTEST)

PROTOCOL = $(shell sed -n 's/^PROTOCOL = //p' src/paramserver/wire/versions.py)
check: $(READY) ### lint, types, and the .proto against its stubs and its baseline
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/buf lint protos
	$(BIN)/buf breaking protos --against tests/formats/fixtures/protocol-$(PROTOCOL) \
	    || { echo "undo the change, or raise PROTOCOL and run 'make formats'; see CONTRIBUTING.md" >&2; exit 1; }
	$(BIN)/mypy
	$(BIN)/python -m pytest --quiet tests/wire/test_stubs.py

docs: $(VENV)/.with-docs ### build the guides and the reference of the Python API as a site: build/site/index.html
	rm -rf build/site
	$(BIN)/python -m docs.site.pages build/pages
	$(BIN)/python -m sphinx --quiet --jobs auto --fail-on-warning --conf-dir docs/site build/pages build/site
	@echo "Open build/site/index.html in a browser."

JOB ?= examples/chaos.toml
chaos: $(READY) ### train JOB (a job file or a script) twice, once with 50 kill -9, and compare the bits
	$(BIN)/python -m tests.chaos $(JOB) --kills 50

test-all: $(VENV)/.with-frameworks ## all tests that need no Docker, Kubernetes, Wine or GPU, and 1,000 simulated runs (an hour)
	$(PYTEST) -ra -m 'not (compose or kubernetes or windows or gpu)'
	$(BIN)/python -m tests.simulation --seeds 1000

SEEDS ?= 10000
FIRST ?= 0
simulate: $(READY) ## simulate training under faults: SEEDS=10000 from FIRST=0, or SEED=7 with its trace
	@$(BIN)/python -m tests.simulation $(if $(SEED),--seed $(SEED),--seeds $(SEEDS) --first $(FIRST))

wheel: $(READY) ## build the source archive and its wheel in dist/, and train with the wheel in a new environment
	rm -rf dist
	$(BIN)/python -m build --quiet
	$(BIN)/python -m tests.package dist/*.whl

# uv can choose the oldest versions, and pip cannot. Old libraries cause deprecation warnings in newer ones.
oldest: ## the main tests with the oldest libraries that pyproject.toml allows
	$(PYTHON) -m venv --clear .venv-oldest
	.venv-oldest/bin/python -m pip install --quiet uv
	set -e; export VIRTUAL_ENV=$$PWD/.venv-oldest; uv=.venv-oldest/bin/uv; \
	    $$uv pip install --quiet --resolution lowest-direct --editable '.[all]'; \
	    $$uv pip freeze --exclude-editable > .venv-oldest/oldest.txt; \
	    $$uv pip install --quiet --constraint .venv-oldest/oldest.txt --group dev
	.venv-oldest/bin/python -m pytest -n 2 --dist worksteal -W ignore::DeprecationWarning

browser: $(READY) ## test the dashboard in Chromium, and save pictures of it in build/browser (some minutes)
	@$(BIN)/python -c 'from benchmarks.browser import find_chromium; exit(not find_chromium())' \
	    || { echo "make browser needs Chromium or Chrome; on Debian: apt-get install chromium" >&2; exit 1; }
	rm -rf build/browser
	PICTURES=$$PWD/build/browser $(BIN)/python -m pytest -m long tests/browser
	@echo "Look at the pictures in build/browser."

compose: $(VENV)/.with-pytorch ## interrupt and continue jobs in Docker Compose; needs a Docker engine (some minutes)
	$(BIN)/python -m pytest -m compose tests/containers

# The tests work in namespaces of their own, in the cluster that kubectl uses.
kubernetes: $(READY) ## test examples/kubernetes, also with evictions; needs a cluster that can pull IMAGE (ten minutes)
	$(if $(IMAGE),,$(error name an image of this repository that the cluster can pull: make kubernetes IMAGE=NAME:TAG))
	IMAGE=$(IMAGE) $(BIN)/python -m pytest -m kubernetes tests/containers

windows: .venv-windows/.ready ## smoke tests on Python for Windows; needs Wine, see docs/machines.md (some minutes)
	$(BIN)/python -m pytest -m windows tests/platforms

.venv-windows/.ready: pyproject.toml tests/platforms/set_up_wine.sh | $(READY)
	PYTHON=$(BIN)/python tests/platforms/set_up_wine.sh .venv-windows
	touch $@

gpu: $(VENV)/.with-pytorch ## train scripts on NVIDIA GPUs: a device for each process, and the same bits after a kill
	@$(BIN)/python -c 'import torch; exit(not torch.cuda.is_available())' \
	    || { echo "make gpu needs an NVIDIA GPU, and PyTorch sees none here. No test has run." >&2; exit 1; }
	$(BIN)/python -m pytest -ra -m gpu tests/torch

bench: $(VENV)/.with-peers ## time the rounds and update the docs; NAME=network, memory, clicks or durability measures that instead
	$(BIN)/python -m benchmarks$(NAME:%=.%) --write

large-data: $(READY) ## train on 4 GB from S3 in containers of 750 MB, and kill one; needs Docker and SeaweedFS; see OPTIONS=--help
	$(BIN)/python -m benchmarks.large_data.containers $(OPTIONS)

large-model: $(READY) ## train a table of 2 GB on servers of 1.5 GB, kill one, and add one; needs Docker; see OPTIONS=--help
	$(BIN)/python -m benchmarks.large_data.model_containers $(OPTIONS)

# The oldest supported protobuf generates the stubs, so that old and new runtimes both accept them.
proto: ## generate the stubs from the .proto; needs Python 3.11 to 3.13
	$(PYTHON) -m venv --clear .venv-proto
	.venv-proto/bin/python -m pip install --quiet --no-compile --only-binary grpcio-tools \
	    'grpcio-tools==1.67.1' 'protobuf==5.27.2' 'setuptools<80' \
	    || { echo "the generator of the stubs needs Python 3.11 to 3.13: make proto PYTHON=python3.13" >&2; exit 1; }
	.venv-proto/bin/python -m grpc_tools.protoc -Iprotos --python_out=src --pyi_out=src --grpc_python_out=src \
	    protos/paramserver/v1/*.proto

formats: $(VENV)/.with-pytorch ## renew the protocol's baseline, and write the fixtures of a raised format; FORCE=1 replaces all
	$(BIN)/python -m tests.formats $(if $(FORCE),--force)

clean: ## remove what the other targets made, except the results in runs/
	rm -rf $(VENV) .venv-oldest .venv-proto .venv-windows dist build .mypy_cache .ruff_cache .pytest_cache .hypothesis
