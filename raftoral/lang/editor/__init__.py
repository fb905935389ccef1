"""Editor features that the language server offers: hover, completion, signature help and semantic tokens."""
