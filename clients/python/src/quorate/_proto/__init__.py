"""The modules here are generated from the .proto files by `clients/python/generate`. Do not edit them."""

from google.protobuf.descriptor_pool import DescriptorPool

# The default pool would reject stubs that a program generates from the same files.
POOL = DescriptorPool()
