#!/bin/sh
# Gives only the canary a weight; that of stable stays 1.
# Refused by: gets 10%
skiffctl patch httproute shop --type=json \
    -p '[{"op": "add", "path": "/spec/rules/0/backendRefs/-", "value": {"name": "canary", "port": 80, "weight": 10}}]'
eventually answers client v2 shop.test
