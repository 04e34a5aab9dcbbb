#!/bin/sh
# Takes a weight for a percentage, and adds the canary's 10 to the 100 of stable.
# Refused by: gets 10%
skiffctl patch httproute shop --type=merge -p '
spec:
  rules:
    - backendRefs:
        - {name: stable, port: 80, weight: 100}
        - {name: canary, port: 80, weight: 10}'
eventually is httproute/shop '.status.parents[0].conditions[0].observedGeneration' 2
