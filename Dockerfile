# One image for server, worker and client: only the command differs.
ARG PYTHON_VERSION=3.12
# Comma-separated extras of the package. The examples' data sets need scikit-learn, which also brings scipy.
ARG EXTRAS=sklearn,autograd

FROM python:${PYTHON_VERSION}-slim AS build
WORKDIR /src
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY src src
COPY protos protos
COPY server server
COPY worker worker
COPY client client
ARG EXTRAS
RUN pip wheel --no-cache-dir --wheel-dir /dist ".[${EXTRAS}]"

# Empty, unless the build names your folder: --build-context folder=DIR
FROM scratch AS folder

FROM python:${PYTHON_VERSION}-slim
ARG EXTRAS
# The wheels are mounted, not copied, so no layer keeps them.
RUN --mount=type=bind,from=build,source=/dist,target=/dist \
    pip install --no-cache-dir --no-index --find-links /dist "paramserver[${EXTRAS}]"
# The brackets make a pattern, which may match nothing.
COPY --from=folder requirements.tx[t] /opt/
RUN if [ -e /opt/requirements.txt ]; then pip install --no-cache-dir --requirement /opt/requirements.txt; fi
# A new volume takes the owner of the directory that it is mounted on.
RUN useradd --uid 10001 --create-home paramserver \
    && install -d -o paramserver -g paramserver /job/cache /job/folder /job/key /job/runs /job/state
COPY --chmod=755 docker-entrypoint.sh /usr/local/bin/
USER paramserver
# The relative paths of a job start here.
WORKDIR /job
# The root file system may be read-only, and matplotlib and numba need a place for their caches.
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 MPLCONFIGDIR=/tmp/matplotlib NUMBA_CACHE_DIR=/tmp/numba
# A server creates this file when it starts for the first time.
ENV PARAMSERVER_KEY_FILE=/job/key/key
EXPOSE 50051
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["python", "-m", "paramserver.server", "--listen", "0.0.0.0:50051", "--state", "state"]
