# Each container is an endpoint, and its label dnsproxy.allow is its policy.
docker:
