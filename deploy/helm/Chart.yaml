apiVersion: v2
name: lograft
description: A Raft-replicated key-value store, durable on a majority by default
type: application
version: 0.7.0
appVersion: "0.7.0"
