"""Large values, in files beside either engine. `disk` explains the design."""
