# Not tested: this image has never been built. See docs/deployment.md.
FROM python:3.13-slim AS build
ARG EXTRAS=auth
ARG PYBROKER_COMPILE=1
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev
WORKDIR /source
COPY pyproject.toml hatch_build.py README.md constraints.txt ./
COPY broker broker
COPY _pybroker _pybroker
COPY pytest_pybroker pytest_pybroker
COPY spark spark
RUN python -m venv /opt/pybroker && /opt/pybroker/bin/pip install --no-cache-dir -c constraints.txt ".[${EXTRAS}]"

FROM python:3.13-slim
COPY --from=build /opt/pybroker /opt/pybroker
RUN useradd --uid 1883 --user-group pybroker && install -d -o pybroker -g pybroker -m 700 /data
ENV PATH=/opt/pybroker/bin:$PATH STATE_DIRECTORY=/data
USER 1883:1883
WORKDIR /data
VOLUME /data
EXPOSE 1883
ENTRYPOINT ["pybroker"]
CMD ["--listen", "tcp://0.0.0.0:1883"]
