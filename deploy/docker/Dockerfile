# Build from the root of the repository: docker build -f deploy/docker/Dockerfile -t aegis-replication:local .
ARG BASE=python:3.14-slim-trixie

FROM ${BASE} AS build
ARG EXTRAS=cli,fast,http,cert,disk
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY requirements/dev.txt requirements/
COPY src/ src/
# The dependencies get the versions that the tests run with.
RUN python3 -m venv /opt/aegis \
    && sed -n 's/^\([a-z].*==.*\) \\$/\1/p' requirements/dev.txt > constraints.txt \
    && /opt/aegis/bin/pip install --no-cache-dir --constraint constraints.txt ".[${EXTRAS}]"

FROM ${BASE}
# A new named volume inherits the owner of this directory.
RUN useradd --uid 10001 --user-group --no-create-home aegis \
    && install -d -o aegis -g aegis -m 0700 /var/lib/aegis
COPY --from=build /opt/aegis /opt/aegis
ENV PATH=/opt/aegis/bin:$PATH
# A subdirectory, because the root of a volume may belong to root and contain lost+found.
ENV AEGIS_NODE__DATA=/var/lib/aegis/data
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
# Clients, peers and HTTP.
EXPOSE 7480 7481 7482
# Process 1 would lose a signal that arrives while Python starts. aegis unblocks them once it handles them.
ENTRYPOINT ["env", "--block-signal=HUP,INT,TERM", "aegis"]
CMD ["--help"]
