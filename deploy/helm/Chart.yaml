apiVersion: v2
name: lograft
description: A Raft-replicated key-value store, durable on a majority by default
type: application
version: 0.8.0-dev
appVersion: "0.8.0-dev"
