"""Tables in csv, Parquet, Feather and svmlight files, which are parsed piece by piece. Start at `file_table`."""
