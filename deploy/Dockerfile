# See docs/operations/deployment.md. BASE is an image like Debian's, with Python 3.11 or later and its venv module.
ARG BASE=python:3.13-slim

FROM ${BASE} AS build
ARG EXTRAS=auth,kafka,sql,webhook
ARG PYBROKER_COMPILE=1
# Only Debian's own Python lacks its headers.
RUN if [ "$PYBROKER_COMPILE" = 1 ]; then \
        apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev \
            $([ "$(command -v python3)" != /usr/bin/python3 ] || echo python3-dev); \
    fi
WORKDIR /source
COPY pyproject.toml hatch_build.py README.md constraints.txt ./
COPY broker broker
COPY _pybroker _pybroker
COPY pytest_pybroker pytest_pybroker
COPY spark spark
RUN python3 -m venv /opt/pybroker && /opt/pybroker/bin/pip install --no-cache-dir -c constraints.txt ".[${EXTRAS}]"

FROM ${BASE}
# procps has `kill`, for `docker exec`. Two tools are in the package of mosquitto's broker, which is only unpacked.
RUN apt-get update && apt-get install -y --no-install-recommends mosquitto-clients procps \
    && cd /tmp && apt-get download mosquitto && dpkg-deb --extract mosquitto_*.deb mosquitto \
    && cp mosquitto/usr/bin/mosquitto_passwd mosquitto/usr/bin/mosquitto_ctrl /usr/bin/ \
    && install -D mosquitto/usr/share/doc/mosquitto/copyright -m 644 -t /usr/share/doc/mosquitto \
    && rm -rf mosquitto* /var/lib/apt/lists/*
COPY --from=build /opt/pybroker /opt/pybroker
COPY deploy/pybroker.sh /opt/entry/pybroker
COPY broker/cli/health.py /opt/entry/
# python:slim has no .pyc files, and user 1883 cannot write them. A socket needs idna to read a host's name.
RUN /opt/pybroker/bin/pybroker --help >/dev/null && python3 -c 'import encodings.idna'
RUN groupadd --gid 1883 pybroker && useradd --uid 1883 --gid 1883 --home-dir /data pybroker \
    && install -d -o pybroker -g pybroker -m 700 /data
# What users of eclipse-mosquitto rely on. Its account has the same number.
# Its ash knows `[[` and `echo -e`, so bash is closer to it than dash.
RUN groupadd --non-unique --gid 1883 mosquitto \
    && useradd --non-unique --uid 1883 --gid 1883 --home-dir /data mosquitto \
    && install -d -o 1883 -g 1883 /mosquitto /mosquitto/config /mosquitto/data /mosquitto/log \
    && printf 'listener 1883\nallow_anonymous true\n' >/mosquitto-no-auth.conf \
    && printf '#!/bin/sh\nexec "$@"\n' >/docker-entrypoint.sh && chmod 755 /docker-entrypoint.sh \
    && ln -s bash /bin/ash \
    && mkdir /opt/pybroker/sbin && ln -s ../bin/python3 /opt/pybroker/sbin/mosquitto \
    && chmod 755 /opt/entry/* && ln -s /opt/entry/pybroker /usr/sbin/mosquitto
# Nothing here overrides a setting: the address applies only if the configuration has none.
ENV PATH=/opt/entry:/opt/pybroker/bin:$PATH \
    STATE_DIRECTORY=/data \
    PYBROKER_DEFAULT_CONFIG=/data/broker.toml \
    PYBROKER_DEFAULT_LISTEN=tcp://0.0.0.0:1883 \
    PYBROKER_ADDRESS_FILE=/dev/shm/pybroker-addresses
USER 1883:1883
WORKDIR /data
VOLUME /data /mosquitto/data /mosquitto/log
EXPOSE 1883
HEALTHCHECK --interval=10s --timeout=10s --start-period=10m CMD ["python3", "-I", "-S", "/opt/entry/health.py"]
ENTRYPOINT ["pybroker"]
CMD []
