"""The further systems that the workloads measure."""
