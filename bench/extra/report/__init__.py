"""The results of the workloads: as files, tables, comparisons and pictures."""
