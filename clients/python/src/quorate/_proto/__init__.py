"""Generated from the .proto files by `clients/python/generate`. Do not edit."""
