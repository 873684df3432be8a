"""The columns of a table: their roles and types, and how their cells become numbers."""
