apiVersion: v2
name: shoal
description: A distributed in-memory cache that speaks the protocols of Redis and memcached
type: application
version: 0.4.0
appVersion: 0.4.0
