apiVersion: v2
name: helixflow-region
description: The Application of one region, pinned to a commit; ../applicationset.yaml gives it its values
version: 0.2.0
