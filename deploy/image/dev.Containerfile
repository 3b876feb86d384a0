# `holdfast dev`, built from the sources, for tests. It has neither TLS nor tokens. In the root of a clone:
#
#   docker build --file deploy/image/dev.Containerfile --tag holdfast-dev .
ARG BUILDER=docker.io/library/rust:1.100-bookworm
ARG BASE=docker.io/library/debian:bookworm-slim

FROM $BUILDER AS build
RUN apt-get update && apt-get install --yes --no-install-recommends libclang-dev
WORKDIR /src
COPY . .
RUN scripts/rocksdb \
    && CARGO_PROFILE_RELEASE_DEBUG=false cargo build --locked --release --bin holdfast \
    && install target/release/holdfast /usr/bin/holdfast

FROM $BASE
COPY --from=build /usr/bin/holdfast /usr/bin/holdfast
USER 65532:65532
EXPOSE 7400
HEALTHCHECK --interval=2s --start-period=60s CMD ["holdfast", "ctl", "members"]
# A published port does not reach the loopback address of a container.
ENTRYPOINT ["holdfast", "dev", "--listen=0.0.0.0:7400", "--insecure"]
