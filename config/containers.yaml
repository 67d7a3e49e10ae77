# yaml-language-server: $schema=schemas/settings.json
# The settings of the proxy in compose.yaml. dnsproxy.yaml explains all keys.
docker:
  # The same as "dns" in /etc/docker/daemon.json, such as [192.168.1.1].
  dns: []
# The firewall redirects the queries of containers here, so port 53 of the host stays free.
listen: ["127.0.0.1:5300"]
