FROM rust:1.95-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make && rm -rf /var/lib/apt/lists/*
WORKDIR /shoal
COPY . .
RUN cargo build --profile dist --bin shoal

FROM debian:bookworm-slim
RUN useradd --system --no-create-home --shell /usr/sbin/nologin shoal && install -d -o shoal -g shoal /data
COPY --from=build /shoal/target/dist/shoal /usr/local/bin/shoal
COPY conf/shoal.conf /usr/share/doc/shoal/shoal.conf
# Nobody can reach a container's loopback interface: listen on all addresses, and leave access to the container's network.
RUN printf 'bind * -::*\nprotected-mode no\n' >> /etc/shoal.conf
# For definitions that replace the entry point with the name of the server that they were written for.
RUN for name in redis-server valkey-server memcached; do \
        printf '#!/bin/sh\nexec shoal /etc/shoal.conf %s "$@"\n' $name > /usr/local/bin/$name && chmod +x /usr/local/bin/$name; \
    done
USER shoal
# Members of a cluster store its metadata here.
WORKDIR /data
EXPOSE 6379 11211
# The command may be directives, a file, or the command line of redis-server or memcached.
ENTRYPOINT ["shoal", "/etc/shoal.conf"]
