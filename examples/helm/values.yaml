image: skiff-example/busybox:latest
text: first
