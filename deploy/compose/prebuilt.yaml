# Builds the images from a binary in the directory PREBUILT, instead of compiling:
#   PREBUILT=../../target/release docker compose -f compose.yaml -f prebuilt.yaml build
services:
  network: &prebuilt
    build:
      additional_contexts:
        prebuilt: ${PREBUILT:?set it to the directory that contains the binary}
  node-1: *prebuilt
