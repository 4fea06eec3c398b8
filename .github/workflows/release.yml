# Publishes the files of `make artifacts` and the container image for a tag such as v0.1.5. docs/develop/releases.md has the settings.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  IMAGE: ${{ vars.IMAGE }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag and the settings
        run: |
          grep --quiet --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "$GITHUB_REF_NAME is not the version in Cargo.toml"; exit 1; }
          : "${IMAGE:?set the repository variable IMAGE to REGISTRY/OWNER/helixflow}"

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          - {architecture: x86_64, runner: ubuntu-24.04}
          - {architecture: aarch64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    permissions:
      contents: read
      packages: write
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: make artifacts
        env:
          RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      - name: Build and push the image
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          tag=$IMAGE:${GITHUB_REF_NAME#v}-$ARCHITECTURE
          mkdir target/image && tar -xzf "target/artifacts/helixflow-$ARCHITECTURE-linux.tar.gz" -C target/image helixflow
          docker build --file cluster-configs/kubernetes/Dockerfile --tag "$tag" target/image
          docker run --rm "$tag" --version
          docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<<"$REGISTRY_PASSWORD"
          docker push "$tag"
      - uses: actions/upload-artifact@v6
        with:
          name: release-${{ matrix.architecture }}
          path: target/artifacts

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: release-*
          path: parts
      - name: Join the files of both architectures
        run: |
          mkdir release
          for part in parts/*; do cp "$part"/* release; done
          cd release && sha256sum -- helixflow* install.sh >SHA256SUMS
      - name: Publish the image
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          tag=$IMAGE:${GITHUB_REF_NAME#v}
          docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<<"$REGISTRY_PASSWORD"
          docker buildx imagetools create --tag "$tag" "$tag-x86_64" "$tag-aarch64"
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "HelixFlow ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md." release/*
