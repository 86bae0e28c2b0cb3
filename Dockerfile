FROM rust:1.100-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make && rm -rf /var/lib/apt/lists/*
RUN rustup component add llvm-tools
WORKDIR /shoal
COPY . .
# The build does not see .git. For the commit in --version: --build-arg SHOAL_COMMIT=$(git rev-parse HEAD)
ARG SHOAL_COMMIT
# This builds twice, and runs nodes on the loopback interface in between. The result has no symbols.
RUN make dist

FROM debian:bookworm-slim
RUN groupadd --system --gid 999 shoal \
    && useradd --system --uid 999 --gid 999 --no-create-home --shell /usr/sbin/nologin shoal \
    && install -d -o shoal -g shoal /data
COPY --from=build /shoal/target/dist/shoal /usr/local/bin/shoal
COPY conf/shoal.conf /usr/share/doc/shoal/shoal.conf
COPY NOTICE /usr/share/doc/shoal/NOTICE
COPY LICENSE /usr/share/doc/shoal/LICENSE
COPY LICENSE.dependencies /usr/share/doc/shoal/LICENSE.dependencies
# CONFIG REWRITE replaces the file, so it lies in a directory that the user may write to. /etc/shoal is left for mounts.
RUN install -d -o shoal -g shoal /etc/shoal-image && install -m 644 -o shoal -g shoal /dev/null /etc/shoal-image/shoal.conf \
    && ln -s shoal-image/shoal.conf /etc/shoal.conf
# Nobody can reach a container's loopback interface: listen on all addresses, and leave access to the container's network.
RUN printf 'bind * -::*\nprotected-mode no\n' >> /etc/shoal.conf
# For definitions that replace the entry point with the name of the server that they were written for.
RUN for name in redis-server valkey-server memcached; do \
        printf '#!/bin/sh\nexec shoal /etc/shoal.conf %s "$@"\n' $name > /usr/local/bin/$name && chmod +x /usr/local/bin/$name; \
    done
USER shoal
# Keys, and a cluster's metadata, are kept here.
VOLUME /data
WORKDIR /data
# The default of admin-port, and where the node answers `shoal health`, whatever its ports and passwords are.
ENV SHOAL_ADMIN_PORT=9121 SHOAL_HEALTH_SOCKET=/dev/shm/shoal-health
EXPOSE 6379 9121 11211
# Healthy while the node serves. It may take long to load its data.
HEALTHCHECK --interval=5s --timeout=15s --start-period=10m CMD ["shoal", "health"]
# The command may be directives, a file, or the command line of redis-server or memcached.
ENTRYPOINT ["shoal", "/etc/shoal.conf"]
