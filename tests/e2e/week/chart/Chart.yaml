apiVersion: v2
name: shop
description: A definition whose versions change with each upgrade, and workloads under budgets.
version: 1.0.0
