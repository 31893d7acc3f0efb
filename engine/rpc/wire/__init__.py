"""All protobuf encoding and decoding that the servers do by hand, where the generated classes are too slow.

Each module covers the messages of one topic. Only these modules use the primitives in `fields`.
"""
