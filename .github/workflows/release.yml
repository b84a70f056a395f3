# A tag such as v0.2.0 publishes a release. A manual run builds and tests the same files, and publishes nothing.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.read.outputs.version }}
    steps:
      - uses: actions/checkout@v4
      - id: read
        name: Check that the tag and the packages have one version
        run: |
          read_version() { sed -n 's/^version = "\(.*\)"$/\1/p' "$1" | head -1; }
          version=$(read_version Cargo.toml)
          test "$(read_version clients/python/Cargo.toml)" = "$version"
          test "$(jq -r .version clients/typescript/package.json)" = "$version"
          test "$GITHUB_EVENT_NAME" != push || test "$GITHUB_REF_NAME" = "v$version"
          echo "version=$version" >>"$GITHUB_OUTPUT"

  linux:
    needs: version
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, arch: x86_64 }
          - { runner: ubuntu-24.04-arm, arch: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      NAME: restante-${{ needs.version.outputs.version }}-${{ matrix.arch }}-linux
      IMAGE: restante:${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      - name: Build the image
        run: |
          docker build --file deploy/Dockerfile --tag "$IMAGE" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          docker save --output "image-${{ matrix.arch }}.tar" "$IMAGE"
      - name: Run a cluster from it
        run: |
          compose() { RESTANTE_IMAGE=$IMAGE docker compose --file deploy/compose/compose.yaml "$@"; }
          compose up --no-build --wait --wait-timeout 180
          compose exec -T a restante queue create jobs
          compose exec -T b restante queue send jobs hello
          mkdir "$NAME"
          compose cp a:/usr/local/bin/restante "$NAME/"
          compose down --volumes
      - name: Package its binary
        run: |
          file "$NAME/restante" | grep -E 'statically linked|static-pie linked'
          "$NAME/restante" demo
          "$NAME/restante" man "$NAME/man"
          cp -r README.md CHANGELOG.md LICENSE-* deploy/{systemd,prometheus,grafana} "$NAME/"
          tar -czf "$NAME.tar.gz" "$NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: file-${{ env.NAME }}
          path: ${{ env.NAME }}.tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: image-${{ matrix.arch }}.tar
          retention-days: 1

  macos:
    needs: version
    strategy:
      matrix:
        arch: [x86_64, aarch64]
    runs-on: macos-15
    timeout-minutes: 90
    env:
      NAME: restante-${{ needs.version.outputs.version }}-${{ matrix.arch }}-macos
      TARGET: ${{ matrix.arch }}-apple-darwin
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.95 --profile minimal --target "$TARGET" && rustup default 1.95
      - run: cargo build --profile dist --locked --bin restante --target "$TARGET"
      - if: matrix.arch == 'aarch64'
        run: |
          "target/$TARGET/dist/restante" demo
      - run: |
          mkdir "$NAME"
          cp "target/$TARGET/dist/restante" README.md CHANGELOG.md LICENSE-* "$NAME/"
          tar -czf "$NAME.tar.gz" "$NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: file-${{ env.NAME }}
          path: ${{ env.NAME }}.tar.gz

  # One abi3 wheel per platform serves Python 3.11 and later.
  wheels:
    needs: version
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, policy: "2_28", native: true }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, policy: "2_28", native: true }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, policy: musllinux_1_2, native: false }
          - { runner: macos-15, target: aarch64-apple-darwin, policy: auto, native: true }
          - { runner: macos-15, target: x86_64-apple-darwin, policy: auto, native: false }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: PyO3/maturin-action@v1
        with:
          rust-toolchain: "1.95"
          target: ${{ matrix.target }}
          manylinux: ${{ matrix.policy }}
          args: --release --locked --manifest-path clients/python/Cargo.toml --out dist
      - if: matrix.native
        run: python -m pip install --no-index dist/*-abi3-*.whl && python -c 'import restante'
      - uses: actions/upload-artifact@v4
        with:
          name: file-wheel-${{ matrix.target }}
          path: dist/*.whl

  # These wheels hold the binaries from above. The static Linux binary needs no C library.
  server-wheels:
    needs: [version, linux, macos]
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, build: x86_64-linux, tag: manylinux_2_17_x86_64.musllinux_1_1_x86_64, native: true }
          - runner: ubuntu-24.04-arm
            build: aarch64-linux
            tag: manylinux_2_17_aarch64.musllinux_1_1_aarch64
            native: true
          - { runner: macos-15, build: aarch64-macos, tag: macosx_11_0_arm64, native: true }
          - { runner: macos-15, build: x86_64-macos, tag: macosx_10_12_x86_64, native: false }
    runs-on: ${{ matrix.runner }}
    env:
      NAME: restante-${{ needs.version.outputs.version }}-${{ matrix.build }}
      RESTANTE_WHEEL_PLATFORM: ${{ matrix.tag }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: actions/download-artifact@v4
        with:
          name: file-${{ env.NAME }}
      - run: |
          tar -xzf "$NAME.tar.gz"
          RESTANTE_WHEEL_PROGRAM=$PWD/$NAME/restante python -m pip wheel --wheel-dir dist ./clients/python/server
      - if: matrix.native
        run: python -m pip install --no-index dist/*.whl && restante --version
      - uses: actions/upload-artifact@v4
        with:
          name: file-server-wheel-${{ matrix.build }}
          path: dist/*.whl

  npm:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      # Helm gives the chart the same file name as npm gives the package.
      - run: npm ci && npm pack && mv "restante-$VERSION.tgz" "restante-$VERSION-npm.tgz"
        env:
          VERSION: ${{ needs.version.outputs.version }}
        working-directory: clients/typescript
      - uses: actions/upload-artifact@v4
        with:
          name: file-npm
          path: clients/typescript/restante-*-npm.tgz

  chart:
    needs: version
    runs-on: ubuntu-24.04
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      - name: Point the chart at this repository's image and runbook
        run: |
          sed -i -e "s|^  repository: restante$|  repository: ghcr.io/${GITHUB_REPOSITORY,,}|" \
            -e "s|^  repositoryUrl: \"\"$|  repositoryUrl: $GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/v$VERSION|" \
            deploy/helm/restante/values.yaml
          helm package deploy/helm/restante --version "$VERSION" --app-version "$VERSION"
          helm template "restante-$VERSION.tgz" | grep -F "image: \"ghcr.io/${GITHUB_REPOSITORY,,}:$VERSION\""
      - uses: actions/upload-artifact@v4
        with:
          name: file-chart
          path: restante-*.tgz

  publish:
    if: github.event_name == 'push'
    needs: [version, linux, macos, wheels, server-wheels, npm, chart]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v4
        with: { pattern: file-*, merge-multiple: true, path: files }
      - uses: actions/download-artifact@v4
        with: { pattern: image-*, merge-multiple: true }
      - uses: azure/setup-helm@v4
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in x86_64 aarch64; do
            docker load --input "image-$arch.tar"
            docker tag "restante:$arch" "$image:$VERSION-$arch"
            docker push "$image:$VERSION-$arch"
          done
          tags=(--tag "$image:$VERSION")
          [[ $VERSION == *-* ]] || tags+=(--tag "$image:latest")
          docker buildx imagetools create "${tags[@]}" "$image:$VERSION-x86_64" "$image:$VERSION-aarch64"
      - name: Push the chart
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push "files/restante-$VERSION.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Create the release
        working-directory: files
        run: |
          sha256sum -- * >../SHA256SUMS
          options=(--notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/v$VERSION/CHANGELOG.md).")
          [[ $VERSION != *-* ]] || options+=(--prerelease)
          gh release create "v$VERSION" --repo "$GITHUB_REPOSITORY" --verify-tag "${options[@]}" -- * ../SHA256SUMS
