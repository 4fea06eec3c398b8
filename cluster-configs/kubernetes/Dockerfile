# The image of coordinators and nodes: the binary of `make dist` on top of a base image.
#
#   docker build --file cluster-configs/kubernetes/Dockerfile --tag REGISTRY/helixflow:0.2.0 target/dist
#
# The base needs glibc, libgcc and the public certificate authorities, and pip only for version 1 of the default model. NVIDIA's runtime adds
# the driver's libraries. For an attached engine or for AMD's ROCm, name their image with --build-arg BASE=IMAGE.
ARG BASE=python:3.13-slim-trixie
FROM ${BASE}
COPY helixflow /usr/local/bin/helixflow
USER 65532:65532
ENTRYPOINT ["helixflow"]
CMD ["--help"]
