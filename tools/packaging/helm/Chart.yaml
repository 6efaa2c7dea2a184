apiVersion: v2
name: tandem
description: A linearizable, sharded key-value store with a Redis sidecar
type: application
version: 0.3.0
appVersion: 0.3.0
# For spec.ordinals.start and sidecar containers.
kubeVersion: ">=1.29.0-0"
keywords: [database, key-value, redis]
