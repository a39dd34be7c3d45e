"""The blocking client, which the `quorate` package exports."""
