"""The binary transport, a faster TCP alternative to gRPC for the most frequent requests.

Clients, routers and recovery workers use it. Its connections are called links in cluster.yml and in logs.
"""
