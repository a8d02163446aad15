# From the root of the repository: docker build -f docs/deploy/Dockerfile -t paxoskv .
# The base image needs Python 3.11 or later with venv, and libstdc++ for RocksDB.
ARG BASE=python:3.13-slim

FROM ${BASE} AS build
COPY . /source
RUN python3 -m venv /opt/paxoskv && /opt/paxoskv/bin/pip install --no-cache-dir '/source[tls]'
# For `python -m bench duel --cluster`, which checks a cluster from inside.
RUN cd /opt/paxoskv/lib/python3*/site-packages && cp -r /source/bench . && python3 -m compileall -q bench

FROM ${BASE}
COPY --from=build /opt/paxoskv /opt/paxoskv
# A new Docker volume gets the owner of its mount point.
RUN install -d -o 10001 -g 10001 /data /tls /backup-tls \
    && ln -s /opt/paxoskv/bin/paxoskv /usr/local/bin/
USER 10001:10001
ENV PATH=/opt/paxoskv/bin:$PATH
ENV PAXOSKV_LISTEN=0.0.0.0:3331 PAXOSKV_METRICS=0.0.0.0:9331
CMD ["paxoskv", "start", "/data"]
