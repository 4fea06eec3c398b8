apiVersion: v2
name: helixflow
description: One region of a HelixFlow cluster, with its coordinators and GPU nodes
version: 0.2.0
appVersion: 0.2.0
# The first version in which a container can wait before it stops without a program of its own.
kubeVersion: ">=1.30.0-0"
