# `make` alone shows the targets.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin

# Warnings are errors in the tests, so any new release of a library could break them. constraints.txt pins the versions.
INSTALL := $(BIN)/python -m pip install --quiet --no-compile --constraint constraints.txt
INSTALL_PACKAGE := $(INSTALL) --build-constraint constraints.txt --editable

# Further dependency groups of pyproject.toml for .venv, as in `make test WITH=pytorch`.
WITH ?=
# The prerequisites of a target that needs all extras and some dependency groups: $(call with,test lint).
with = $(VENV)/.extras $(addprefix $(VENV)/.with-,$(1) $(WITH))

# Slow tests are clustered, so the process that finishes first takes over tests from the other.
PYTEST := $(BIN)/python -m pytest -n 2 --dist worksteal
# What `make test` runs. `make test-rest` has the other folders.
CORE_TESTS := tests/server tests/worker tests/client tests/pull_push tests/recovery
# The markers of tests that have a target of their own.
SEPARATE := compose or kubernetes or slurm or windows or gpu

# Empty counts as not set. Without bytecode, each of the hundreds of processes that tests start would compile the
# package again.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help setup demo test check docs chaos test-rest test-all simulate sweep wheel constraints oldest browser compose kubernetes slurm windows gpu bench recommender kvstore large-data large-model proto formats clean

# Targets marked with ### are those that a newcomer needs first.
help:
	@echo "To begin with:"
	@awk -F':.* ### ' '/^[a-z-]+:.* ### /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@printf '\nFurther checks and tools:\n'
	@awk -F':.* ## ' '/^[a-z-]+:.* ## /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(call with,test) ### create .venv with all extras of the package and the libraries of the tests

# This is enough for the demo and the README's examples, which use scikit-learn's digits data set. An existing .venv
# keeps its interpreter. Compiling all packages, most of which are never imported, would double the time.
$(VENV)/.ready: pyproject.toml constraints.txt hatch_build.py
	@echo "Installing paramserver and its libraries into $(VENV)."
	@[ -x $(BIN)/pip ] || $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	    || { echo "$(PYTHON) is not Python 3.11 or newer: choose another interpreter, as in 'make demo PYTHON=python3.13'" >&2; exit 1; }
	[ -x $(BIN)/pip ] || $(PYTHON) -m venv --clear $(VENV)
	$(INSTALL) pip
	$(INSTALL_PACKAGE) '.[sklearn]'
	touch $@

$(VENV)/.extras: $(VENV)/.ready
	$(INSTALL_PACKAGE) '.[all]'
	touch $@

$(VENV)/.with-%: $(VENV)/.extras
	$(INSTALL) --group $*
	touch $@

demo: $(VENV)/.ready ### show what a parameter server does: 1 server and 4 workers as processes (under a minute)
	$(BIN)/paramserver demo

test: $(call with,test) ### test the server, workers, client, pull and push, and recovery (two or three minutes)
	$(PYTEST) $(CORE_TESTS)

PROTOCOL = $(shell sed -n 's/^PROTOCOL = //p' src/paramserver/wire/versions.py)
check: $(call with,lint) ### lint, check types, and compare the .proto with its baseline
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/buf lint protos
	$(BIN)/buf breaking protos --against tests/formats/fixtures/protocol-$(PROTOCOL) \
	    || { echo "undo the change, or raise PROTOCOL and run 'make formats'; see CONTRIBUTING.md" >&2; exit 1; }
	$(BIN)/mypy

docs: $(call with,docs) ### build the guides and the reference of the Python API as a site: build/site/index.html
	rm -rf build/site
	$(BIN)/python -m docs.site.pages build/pages
	$(BIN)/python -m sphinx --quiet --jobs auto --fail-on-warning --conf-dir docs/site build/pages build/site
	@echo "Open build/site/index.html in a browser."

RUNS ?= 8
chaos: $(call with,test) ### compare the bits of JOB after 50 kill -9; without JOB, also check the histories of RUNS=8 runs under faults
	$(BIN)/python -m tests.chaos $(or $(JOB),examples/chaos.toml) --kills 50
	$(if $(JOB),,$(BIN)/python -m tests.chaos.history --runs $(RUNS) --first $(FIRST))

test-rest: $(call with,test lint notebooks pytorch) ## directly after `make test`: run all other tests that are not marked long
	$(PYTEST) -ra --durations=25 -m 'not (long or $(SEPARATE))' --skip-passed

# Many long tests sit idle until a timeout, so a third process keeps the cores busy.
test-all: $(call with,test lint notebooks browser frameworks) ## all tests that need no Docker, Kubernetes, Slurm, Wine or GPU, and 1,000 simulated runs (an hour)
	$(PYTEST) -n 3 -ra --durations=50 -m 'not ($(SEPARATE))' --hypothesis-profile=random
	$(BIN)/python -m tests.simulation --seeds 1000
	$(BIN)/python -m tests.simulation --focus each --seeds 5

SEEDS ?= 10000
FIRST ?= 0
simulate: $(call with,test) ## simulate training under faults: SEEDS=10000 from FIRST=0, or SEED=7 with its trace; FOCUS=NAME or each
	@$(BIN)/python -m tests.simulation $(if $(SEED),--seed $(SEED),--seeds $(SEEDS) --first $(FIRST)) $(FOCUS:%=--focus %)

sweep: SEEDS = 500
sweep: $(call with,test pytorch) ## try random settings, and compare programs with torch.optim and jobs with scikit-learn: SEEDS=500 from FIRST=0
	@$(BIN)/python -m tests.sweep.programs --seeds $(SEEDS) --first $(FIRST)
	@$(BIN)/python -m tests.sweep.jobs --seeds $(SEEDS) --first $(FIRST)

wheel: $(call with,wheel) ## build the source archive and its wheel in dist/, and train with the wheel in a new environment
	rm -rf dist
	$(BIN)/python -m build --quiet
	$(BIN)/python -m tests.package dist/*.whl

# pip can choose versions only for the Python and the system that it runs on. uv chooses them for all at once.
GROUPS = $(shell $(PYTHON) -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["dependency-groups"])')
constraints: ## update constraints.txt to the newest libraries that pyproject.toml allows
	$(PYTHON) -m venv --clear .venv-uv
	.venv-uv/bin/python -m pip install --quiet uv
	.venv-uv/bin/uv pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
	    --custom-compile-command 'make constraints' --output-file constraints.txt \
	    pyproject.toml --all-extras $(addprefix --group ,$(GROUPS))

# uv can choose the oldest versions, and pip cannot. Old libraries cause deprecation warnings in newer ones.
oldest: ## the quick tests of all folders, with the oldest libraries that pyproject.toml allows
	$(PYTHON) -m venv --clear .venv-oldest
	.venv-oldest/bin/python -m pip install --quiet uv
	set -e; export VIRTUAL_ENV=$$PWD/.venv-oldest; uv=.venv-oldest/bin/uv; \
	    $$uv pip install --quiet --resolution lowest-direct --editable '.[all]'; \
	    $$uv pip freeze --exclude-editable > .venv-oldest/oldest.txt; \
	    grep -E '^(pytest|hypothesis)' constraints.txt >> .venv-oldest/oldest.txt; \
	    $$uv pip install --quiet --constraint .venv-oldest/oldest.txt --group test
	.venv-oldest/bin/python -m pytest -n 2 --dist worksteal -W ignore::DeprecationWarning

browser: $(call with,test browser) ## test the dashboard in Chromium, and save pictures of it in build/browser (some minutes)
	@$(BIN)/python -c 'from benchmarks.browser import find_chromium; exit(not find_chromium())' \
	    || { echo "make browser needs Chromium or Chrome; on Debian: apt-get install chromium" >&2; exit 1; }
	rm -rf build/browser
	PICTURES=$$PWD/build/browser $(BIN)/python -m pytest -m long tests/browser
	@echo "Look at the pictures in build/browser."

compose: $(call with,test pytorch) ## interrupt and continue jobs in Docker Compose; needs a Docker engine (some minutes)
	$(BIN)/python -m pytest -m compose tests/containers

# The tests work in namespaces of their own, in the cluster that kubectl uses.
kubernetes: $(call with,test) ## test examples/kubernetes, also with evictions; needs a cluster, and an IMAGE with PyTorch (ten minutes)
	$(if $(IMAGE),,$(error name an image of this repository with PyTorch, which the cluster can pull: make kubernetes IMAGE=NAME:TAG))
	IMAGE=$(IMAGE) $(BIN)/python -m pytest -m kubernetes tests/containers

slurm: $(call with,test pytorch) ## run the docs' batch files on a Slurm cluster that it starts on this machine; needs root (15 minutes)
	@[ "$$(id -u)" = 0 ] && [ -x /usr/sbin/slurmctld ] \
	    || { echo "make slurm needs root and Slurm; on Debian 12: apt-get install slurmctld slurmd slurm-client munge iproute2 procps" >&2; exit 1; }
	$(BIN)/python -m pytest -v -m slurm tests/slurm

windows: $(call with,test) .venv-windows/.ready ## smoke tests on Python for Windows; needs Wine, see CONTRIBUTING.md (some minutes)
	$(BIN)/python -m pytest -m windows tests/platforms

.venv-windows/.ready: pyproject.toml tests/platforms/set_up_wine.sh | $(VENV)/.ready
	PYTHON=$(BIN)/python tests/platforms/set_up_wine.sh .venv-windows
	touch $@

# PyTorch and JAX must match the machine's driver, so this uses the active environment instead of .venv.
gpu: ## train PyTorch and JAX models on an NVIDIA GPU, with the libraries of the active environment; see CONTRIBUTING.md
	@$(PYTHON) -c 'import torch; exit(not torch.cuda.is_available())' \
	    || { echo "make gpu needs an NVIDIA GPU, and $(PYTHON) has no PyTorch that sees one. No test has run." >&2; exit 1; }
	$(PYTHON) -m pytest -ra -m gpu tests/torch/gpu tests/jax

bench: $(call with,peers) ## time the rounds and update the docs; NAME=plain_loop, network, memory, clicks, many_ranks, durability, ddp or slow_worker measures that instead
	$(BIN)/python -m benchmarks$(NAME:%=.%) --write

recommender: $(call with,pytorch) .venv-torchrec/.ready ## compare a recommender's step with TorchRec's; needs Linux; see OPTIONS=--help
	PYTHONPATH=.venv-torchrec $(BIN)/python -m benchmarks.recommender $(OPTIONS)

# TorchRec's requirements would install the CUDA build of FBGEMM, so the list names what its CPU build needs.
.venv-torchrec/.ready: | $(VENV)/.ready
	$(BIN)/python -m pip install --quiet --no-deps --upgrade --target .venv-torchrec torchrec==1.8.0 fbgemm-gpu-cpu==1.8.0 \
	    importlib-metadata iopath lightning-utilities mypy-extensions orjson portalocker pyre-extensions pyvers tensordict \
	    torchmetrics tqdm typing-inspect zipp
	touch $@

kvstore: $(call with) .venv-mxnet/.ready ## compare pull and push with MXNet's KVStore; needs Linux on x86-64; see OPTIONS=--help
	$(BIN)/python -m benchmarks.kvstore --mxnet .venv-mxnet/bin/python $(or $(OPTIONS),--quick)

# MXNet's last release needs an old numpy, so it cannot share .venv.
.venv-mxnet/.ready:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info[:2] != (3, 11))' \
	    || { echo "MXNet needs Python 3.11: make kvstore PYTHON=python3.11" >&2; exit 1; }
	$(PYTHON) -m venv --clear .venv-mxnet
	.venv-mxnet/bin/python -m pip install --quiet 'mxnet==1.9.1' 'numpy==1.23.5'
	touch $@

large-data: $(call with) ## train on 4 GB from S3 in containers of 750 MB, and kill one; needs Docker and SeaweedFS; see OPTIONS=--help
	$(BIN)/python -m benchmarks.large_data.containers $(OPTIONS)

large-model: $(call with) ## train a table of 2 GB on servers of 1 GB, kill one, and add one; needs Docker; see OPTIONS=--help
	$(BIN)/python -m benchmarks.large_data.model_containers $(OPTIONS)

# The oldest supported protobuf generates the stubs, so that old and new runtimes both accept them.
proto: ## generate the stubs from the .proto; needs Python 3.11 to 3.13
	$(PYTHON) -m venv --clear .venv-proto
	.venv-proto/bin/python -m pip install --quiet --no-compile --only-binary grpcio-tools \
	    'grpcio-tools==1.67.1' 'protobuf==5.27.2' 'setuptools<80' \
	    || { echo "the generator of the stubs needs Python 3.11 to 3.13: make proto PYTHON=python3.13" >&2; exit 1; }
	.venv-proto/bin/python -m grpc_tools.protoc -Iprotos --python_out=src --pyi_out=src --grpc_python_out=src \
	    protos/paramserver/v1/*.proto

formats: $(call with,test lint pytorch) ## renew the protocol's baseline, and write the fixtures of a raised format
	$(BIN)/python -m tests.formats $(if $(FORCE),--force)

clean: ## remove what the other targets made, except the results in runs/
	rm -rf $(VENV) .venv-oldest .venv-uv .venv-proto .venv-windows .venv-mxnet .venv-torchrec dist build .mypy_cache .ruff_cache .pytest_cache .hypothesis
