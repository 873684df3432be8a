# One image for server, worker and client: only the command differs.
FROM python:3.12-slim AS build
WORKDIR /src
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY src src
COPY protos protos
COPY server server
COPY worker worker
COPY client client
# Comma-separated extras of the package; fewer make a smaller image.
ARG EXTRAS=all
RUN pip wheel --no-cache-dir --wheel-dir /dist ".[${EXTRAS}]"

# Empty, unless the build names your folder: --build-context folder=DIR
FROM scratch AS folder

FROM python:3.12-slim
ARG EXTRAS=all
# The wheels are mounted, not copied, so no layer keeps them.
RUN --mount=type=bind,from=build,source=/dist,target=/dist \
    pip install --no-cache-dir --no-index --find-links /dist "paramserver[${EXTRAS}]"
# The brackets make a pattern, which may match nothing.
COPY --from=folder requirements.tx[t] /opt/
RUN if [ -e /opt/requirements.txt ]; then pip install --no-cache-dir --requirement /opt/requirements.txt; fi
# A new volume takes the owner of the directory that it is mounted on.
RUN useradd --uid 10001 --create-home paramserver && install -d -o paramserver /job/runs /job/state /job/key
USER paramserver
# The relative paths of a job start here.
WORKDIR /job
# The root file system may be read-only, and matplotlib and numba need a place for their caches.
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 MPLCONFIGDIR=/tmp/matplotlib NUMBA_CACHE_DIR=/tmp/numba
EXPOSE 50051
CMD ["python", "-m", "paramserver.server", "--listen", "0.0.0.0:50051"]
