apiVersion: v2
name: raftoral
description: A cluster of Raftoral nodes that run your application's image
version: 0.1.0
