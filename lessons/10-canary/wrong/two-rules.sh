#!/bin/sh
# Puts each backend into a rule of its own, of which only the first serves.
# Refused by: gets 10%
skiffctl patch httproute shop --type=merge -p '
spec:
  rules:
    - backendRefs: [{name: stable, port: 80, weight: 90}]
    - backendRefs: [{name: canary, port: 80, weight: 10}]'
eventually is httproute/shop '.status.parents[0].conditions[0].observedGeneration' 2
