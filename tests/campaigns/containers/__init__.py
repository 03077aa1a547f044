"""Runs the Compose and Kubernetes commands of docs/operate/deploy-*.md: `make verify NAME=containers`.

Docker and a five-node Kubernetes cluster run on this machine, each host in its own namespaces, so the machine's network
and kernel settings never change. It needs root, cgroup v1, two cores, and access to the packages of Debian, PyPI and
conda-forge. It needs no image registry, because `docker.sh` builds substitutes for the base images. Downloads and
Docker's build cache are kept in build/containers, and the logs of the last run in build/containers/run/HOST/state.
"""
