# Build from the repository's root:
#
#     docker build -f deploy/Dockerfile -t restante .

FROM docker.io/library/rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
# Links glibc statically, and takes random numbers from the kernel directly, because a static binary would otherwise need /dev/urandom.
# Naming the target keeps those flags away from build scripts and macros.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    target="$(rustc --print host-tuple)" \
    && RUSTFLAGS='-C target-feature=+crt-static --cfg getrandom_backend="linux_getrandom"' \
        cargo build --profile dist --locked --package restante --target "$target" \
    && install -D "target/$target/dist/restante" /out/restante \
    && mkdir /out/empty

FROM scratch
LABEL org.opencontainers.image.title="Restante" \
      org.opencontainers.image.description="A durable, replicated message broker" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
# For an identity provider's key set, and for client commands.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/LICENSE-* /usr/share/doc/restante/
COPY --from=build --chown=65532:65532 /out/empty /data
COPY --from=build --chown=65532:65532 /out/empty /tmp
COPY --from=build /out/restante /usr/local/bin/restante
ENV PATH=/usr/local/bin \
    RESTANTE_DATA=/data \
    RESTANTE_LISTEN=0.0.0.0:8080
USER 65532:65532
VOLUME /data
EXPOSE 8080
# Swarm publishes a container's name only once it is healthy, and servers need each other's names to serve. Override
# this with --live there.
HEALTHCHECK --interval=5s --timeout=5s --start-period=1m --retries=3 CMD ["restante", "health", "--serving"]
ENTRYPOINT ["restante"]
CMD ["serve"]
