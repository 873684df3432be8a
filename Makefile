# `make` alone shows the targets.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PROTO := protos/paramserver/v1

# Empty counts as not set: where bytecode is not kept, each of the hundreds of processes that tests start compiles the
# package anew.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help setup demo test test-all oldest accounting simulate long machines compose kubernetes monitoring browser windows bench network memory clicks durability peers frameworks experiments chaos kills large-csv leaks soak check lint types proto check-proto clean
.PHONY: portable check-links workflow docs course

# Targets marked with ### are those that a newcomer needs first.
help:
	@echo "To begin with:"
	@awk -F':.* ### ' '/^[a-z-]+:.* ### /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@printf '\nFurther checks, measurements and tools:\n'
	@awk -F':.* ## ' '/^[a-z-]+:.* ## /{printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(READY) ### create .venv with everything that demo and tests need

# A .venv that is there keeps its interpreter: another one over it would make a mixture of both. Compiling all packages,
# most of which are never imported, would double the time.
$(READY): pyproject.toml
	@echo "Installing paramserver and its libraries into $(VENV), which takes some minutes the first time."
	[ -x $(BIN)/pip ] || $(PYTHON) -m venv --clear $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade 'pip>=25.1'
	$(BIN)/python -m pip install --quiet --no-compile --editable '.[all]' --group dev
	touch $(READY)

demo: $(READY) ### show what a parameter server does: 1 server and 4 workers as processes (under a minute)
	$(BIN)/paramserver demo

# Long tests stand next to each other, so whichever half is done first takes tests over from the other.
PARALLEL := -n 2 --dist worksteal

test: $(READY) ### run the tests (five minutes on two cores)
	$(BIN)/python -m pytest $(PARALLEL)

portable: $(READY) ## the tests that also run on macOS and Windows
	$(BIN)/python -m pytest $(PARALLEL) @tests/portable.txt

# pip always takes the newest; what newer libraries warn old ones of is nothing new.
oldest: ## run the test suite with the oldest libraries that pyproject.toml allows
	$(PYTHON) -m venv --clear .venv-oldest
	.venv-oldest/bin/python -m pip install --quiet uv
	set -e; export VIRTUAL_ENV=$$PWD/.venv-oldest; uv=.venv-oldest/bin/uv; \
	    $$uv pip install --quiet --resolution lowest-direct --editable '.[all]'; \
	    $$uv pip freeze --exclude-editable > .venv-oldest/oldest.txt; \
	    $$uv pip install --quiet --constraint .venv-oldest/oldest.txt --group dev
	.venv-oldest/bin/python -m pytest $(PARALLEL) -W ignore::DeprecationWarning

accounting: $(READY) ## exact accounting under kill -9, 20 seeds of 20 kills (some minutes)
	ACCOUNTING_SEEDS=20 ACCOUNTING_KILLS=20 $(BIN)/python -m pytest -q tests/processes/test_accounting.py

# SEEDS=20000 FIRST=10000 runs others, SEED=7 one with its trace.
SEEDS ?= 10000
FIRST ?= 0
simulate: $(READY) ## simulate training under faults: SEEDS=10000, or SEED=7 with its trace
	@$(BIN)/python -m tests.simulation \
	    $(if $(SEED),--seed $(SEED),--seeds $(SEEDS) --first $(FIRST))

long: $(READY) ## the tests that take long: planted errors, kills, and every combination (a quarter of an hour)
	$(BIN)/python -m pytest $(PARALLEL) -m long

test-all: $(READY) ## `test` and `long` in one run
	$(BIN)/python -m pytest $(PARALLEL) -m 'not (machines or compose or kubernetes or monitoring or browser or windows)'

machines: $(READY) ## the same bits on 1 to 3 machines, with every codec and three kinds of kill (some minutes)
	$(BIN)/python -m pytest -m machines tests/machines

compose: $(READY) ## interrupt and continue jobs in Docker Compose; needs a Docker engine (some minutes)
	$(BIN)/python -m pytest -m compose tests/containers

# The tests work in namespaces of their own, in the cluster that kubectl uses.
kubernetes: $(READY) ## examples/kubernetes with evictions and mistakes; needs a cluster that can pull IMAGE (ten minutes)
	$(if $(IMAGE),,$(error name an image of this repository that the cluster can pull: make kubernetes IMAGE=NAME:TAG))
	IMAGE=$(IMAGE) $(BIN)/python -m pytest -m kubernetes tests/containers

monitoring: $(READY) ## the metrics and the alerts in a real Prometheus; needs prometheus and promtool (under a minute)
	$(BIN)/python -m pytest -m monitoring tests/monitoring

windows: .venv-windows/.ready ## smoke tests on Python for Windows; needs Wine, see docs/platforms.md (some minutes)
	$(BIN)/python -m pytest -m windows tests/platforms

.venv-windows/.ready: pyproject.toml tests/platforms/set_up_wine.sh | $(READY)
	PYTHON=$(BIN)/python tests/platforms/set_up_wine.sh .venv-windows
	touch .venv-windows/.ready

browser: $(READY) ## the dashboard in a real browser, with five staged faults; needs Chromium (two minutes)
	$(BIN)/python -m pytest -m browser tests/browser

bench: $(READY) ## time rounds beside other programs, for docs/performance.md (under ten minutes on an idle machine)
	$(BIN)/python -m benchmarks --write

network: $(READY) ## time steps between machines beside gloo, for docs/performance.md; needs namespaces (ten minutes)
	$(BIN)/python -m benchmarks.network --write

memory: .venv-frameworks/.ready ## peak memory in multiples of the model, for docs/performance.md (some minutes, 4 GB)
	.venv-frameworks/bin/python -m benchmarks.memory --write

clicks: $(READY) ## time a sparse model beside Vowpal Wabbit and scikit-learn, for docs/performance.md (ten minutes)
	$(BIN)/python -m benchmarks.clicks --write

# Not an extra of the project: nobody needs them to use it.
peers: .venv-peers/.ready ## install what benchmarks compare with: gloo (torch), Ray and Vowpal Wabbit

.venv-peers/.ready:
	$(PYTHON) -m venv .venv-peers
	.venv-peers/bin/python -m pip install --quiet numpy 'torch==2.13.0' ray vowpalwabbit
	touch .venv-peers/.ready

# PyTorch, JAX and Ray are large, so the usual tests do without them.
frameworks: .venv-frameworks/.ready ## test with PyTorch, JAX and Ray, in an environment of their own
	.venv-frameworks/bin/python -m pytest -q $(PARALLEL) tests/torch

.venv-frameworks/.ready: pyproject.toml
	$(PYTHON) -m venv .venv-frameworks
	.venv-frameworks/bin/python -m pip install --quiet --upgrade 'pip>=25.1'
	.venv-frameworks/bin/python -m pip install --quiet 'torch==2.13.0' jax flax ray
	.venv-frameworks/bin/python -m pip install --quiet --editable '.[all]' --group dev
	touch .venv-frameworks/.ready

EXPERIMENTS := stragglers backup_workers delays compression local_steps byzantine rules_of_thumb

experiments: $(READY) ## repeat the studies of docs/experiments.md and docs/choosing.md (about twenty minutes)
	@for name in $(EXPERIMENTS); do echo "$$name" && $(BIN)/python -m benchmarks.experiments.$$name --write || exit 1; done

NOTEBOOKS ?= examples/course/*.ipynb
course: $(READY) ## execute the notebooks of examples/course, and store them with their outputs (about a minute)
	$(BIN)/python examples/course/execute.py $(NOTEBOOKS)

durability: $(READY) ## what snapshots and the log cost, and how soon a death is made good (some minutes)
	$(BIN)/python -m benchmarks.durability --write

JOB ?= examples/chaos.toml
CHAOS = $(BIN)/python -m tests.chaos $(JOB) --kills 50
chaos: $(READY) ## train JOB twice, once with 50 kill -9, and compare the parameters (some minutes)
	$(CHAOS)

# Four times fifty kills over one transport or both at once compare the bits; in async mode every step is counted.
kills: $(READY) ## 250 kill -9 of servers and workers over both transports, with freezes and faulty messages
	@set -e; for how in "--seed 1 --transport auto" "--seed 2 --transport stream" "--seed 3 --transport mixed" \
	    "--seed 4 --transport mixed" "--seed 5 --mode async"; do \
	    echo "chaos $$how"; \
	    $(CHAOS) $$how --run "$$(mktemp -d)/run" 2>/dev/null; done

large-csv: $(READY) ## how soon workers can train on a csv file of 1 GB, beside pyarrow (some minutes)
	$(BIN)/python -m benchmarks.large_csv

SECONDS ?= 3600
soak: $(READY) ## SECONDS (an hour) of jobs with kill -9 of workers: flat memory and descriptors?
	$(BIN)/python -m benchmarks.soak --seconds $(SECONDS)

leaks: $(READY) ## 200 kill -9 of workers that share memory: does anything stay behind?
	$(BIN)/python -m benchmarks.soak --kills 200 --pause 0.3

check: check-links lint types check-proto ### the links, lint, types and the stub check

# Git for Windows checks out links as text files, and a tree that is committed from a copy of those keeps them.
LINKS := v1 wire models server worker tabular frameworks client training lab
check-links: ## fail if the subpackages in src/paramserver are not symbolic links
	@for name in $(LINKS); do [ -L src/paramserver/$$name ] || { \
	    echo "src/paramserver/$$name must be a symbolic link, or type checkers cannot find the package." \
	        "CONTRIBUTING.md says how to restore the links." >&2; exit 1; }; done

$(VENV)/.docs: $(READY)
	$(BIN)/python -m pip install --quiet --no-compile --group docs
	touch $@

docs: $(VENV)/.docs ### build the guides and the reference of the Python API as a site: build/site/index.html
	rm -rf build/site
	$(BIN)/python -m docs.site.pages build/pages
	$(BIN)/python -m sphinx --quiet --jobs auto --fail-on-warning --conf-dir docs/site build/pages build/site
	@echo "Open build/site/index.html in a browser."

workflow: ## check the workflow for GitHub Actions; needs actionlint
	actionlint

lint: $(READY) ## ruff (rules and format), buf (the .proto)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/buf lint protos

types: $(READY) ## mypy --strict
	$(BIN)/mypy

# Generated by the oldest supported protobuf major, so that old and new runtimes both accept the stubs. Its wheels end
# with Python 3.13; another interpreter may generate for a newer one.
PROTO_PYTHON ?= $(PYTHON)

.venv-proto/.ready:
	$(PROTO_PYTHON) -m venv --clear .venv-proto
	.venv-proto/bin/python -m pip install --quiet --no-compile --only-binary grpcio-tools \
	    'grpcio-tools==1.67.1' 'protobuf==5.27.2' 'setuptools<80' \
	    || { echo "the stubs' generator needs Python 3.11 to 3.13: set PROTO_PYTHON" >&2; exit 1; }
	touch .venv-proto/.ready

proto: .venv-proto/.ready ## generate the stubs from the .proto
	.venv-proto/bin/python -m grpc_tools.protoc -Iprotos --python_out=protos --pyi_out=protos \
	    --grpc_python_out=protos $(PROTO)/paramserver.proto

check-proto: .venv-proto/.ready ## fail if the committed stubs differ from the .proto
	@tmp=$$(mktemp -d) && trap 'rm -rf "$$tmp"' EXIT && \
	.venv-proto/bin/python -m grpc_tools.protoc -Iprotos --python_out=$$tmp --pyi_out=$$tmp \
	    --grpc_python_out=$$tmp $(PROTO)/paramserver.proto && \
	for f in paramserver_pb2.py paramserver_pb2.pyi paramserver_pb2_grpc.py; do \
	    cmp $(PROTO)/$$f $$tmp/paramserver/v1/$$f || { echo "stubs are stale: run make proto"; exit 1; }; \
	done && echo "stubs match the .proto"

clean: ## remove what the other targets made
	rm -rf $(VENV) .venv-oldest .venv-proto .venv-peers .venv-frameworks .venv-windows dist build runs .mypy_cache .ruff_cache .pytest_cache .hypothesis
