"""The jobs of programs that pull and push: who creates them, and which workers are present."""
