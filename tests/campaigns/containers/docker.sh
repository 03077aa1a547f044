# Starts Docker on a host, and builds substitutes for the three images that normally come from a registry.
echo "nameserver 10.0.2.3" > /etc/resolv.conf  # slirp4netns's resolver
mount --mkdir -t tmpfs tmpfs /cache/docker/volumes  # on the shared disk, building images would stall the store
# Each new container would add a link-local address to this host, which makes Chromium abort its requests.
sysctl --ignore net.ipv6.conf.default.disable_ipv6=1
daemon dockerd --data-root /cache/docker
eventually docker info

# Only the base images and the build cache survive from the last run.
docker compose --file deploy/container/compose.yaml down --volumes --timeout 0
docker image rm --force kvstore
docker image inspect debian-12 > /dev/null || docker import /cache/debian-12.tar debian-12

docker build --tag debian:12-slim --file - /cache/run/package-sources <<'END'
FROM debian-12
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
COPY etc /etc
END

docker build --tag "$(grep -o 'nginxinc/.*' deploy/container/compose.yaml)" - <<'END'
FROM debian:12-slim
RUN apt-get update && apt-get install --yes --no-install-recommends nginx \
    && ln -sf /dev/stdout /var/log/nginx/access.log && ln -sf /dev/stderr /var/log/nginx/error.log \
    && { echo 'pid /tmp/nginx.pid; events {} http {'; \
         for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path /tmp/$kind;"; done; \
         echo 'include /etc/nginx/conf.d/*.conf; }'; } > /etc/nginx/nginx.conf
USER 101
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
END

tar -C /usr/bin -ch catatonit | docker import --change 'ENTRYPOINT ["/catatonit", "-P"]' - pause:1
