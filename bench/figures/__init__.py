"""``python -m bench figures``: all published figures. No other command writes to the manual.

`measurements` runs the workloads, and `tables` selects the rows. `cells` formats a figure with its
range. `documents` saves the results and writes the pages, and `command` has the options.
`regions` measures and formats the table of regions, whose client processes are `caller`.
"""
