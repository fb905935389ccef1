"""The parser's reductions, which build `ast` nodes. Each grammar rule has a method that receives its children."""
