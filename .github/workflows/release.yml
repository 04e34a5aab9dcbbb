name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/prepare-runner
      - uses: ./.github/actions/languages
      - run: .github/as-root make test-all
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs
          path: target/test-logs/
          if-no-files-found: ignore
          retention-days: 14

  # Builds run the code of dependencies, so they have no token that can publish.
  build:
    name: build ${{ matrix.arch }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/prepare-runner
      - run: .github/as-root make check-release TAG="$GITHUB_REF_NAME" packages
      - name: Check that the program needs no newer glibc than promised
        run: packaging/check-libraries target/packaged/skiff
      - run: .github/as-root make container IMAGE="skiff:$ARCH" PACKAGE="target/packages/skiff_${GITHUB_REF_NAME#v}_$ARCH.deb"
      - run: SKIFF_PUBLISHED_IMAGE="skiff:$ARCH" .github/as-root .github/test-container
      # The job `test` has tried the program of `make install`.
      - if: matrix.arch == 'amd64'
        run: .github/as-root make test-deps example-images packaged e2e TEST_BINARIES=target/packaged
      # The container's example images consist of Debian's packages. The runner would use Ubuntu's.
      - run: |
          docker create --name built "skiff:$ARCH"
          sudo docker cp built:/usr/share/skiff/skiff-images.tar.gz "target/packages/skiff-images-$ARCH.tar.gz"
          docker save --output "container-$ARCH.tar" "skiff:$ARCH"
      - uses: actions/upload-artifact@v6
        with:
          name: release-${{ matrix.arch }}
          path: |
            target/packages/
            container-*.tar
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: release-*
          merge-multiple: true
      - run: sha256sum skiff* >SHA256SUMS
        working-directory: target/packages
      - name: Push the image for both architectures
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "container-$arch.tar"
            docker tag "skiff:$arch" "$image:$version-$arch"
            docker push "$image:$version-$arch"
          done
          docker buildx imagetools create --tag "$image:$version" --tag "$image:latest" "$image:$version"-{amd64,arm64}
      - name: Create the release
        run: |
          gh release create "$GITHUB_REF_NAME" target/packages/* --verify-tag --title "Skiff ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md).
          Before you upgrade, read the [checklist]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/operate/upgrade.md#checklist).
          For Compose, set \`SKIFF_PUBLISHED_IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}\`."
