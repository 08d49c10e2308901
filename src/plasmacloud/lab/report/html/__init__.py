"""`report.html`: the whole run on one page that works without a network, a server or JavaScript.

*Availability* is the share of time under load outside pauses. A pause is an interval of at least 20 ms in which writes
were attempted and none was acknowledged. The lab raises that limit if undisturbed traffic pauses for longer.

The report stays below 3 MB, and its captions say what was omitted. Overlapping dots are drawn once. Acknowledged
operations beyond 2500 per scenario and 900 per trial are downsampled, keeping the fastest and slowest of each moment;
failed and unknown operations are always kept. If not all trials fit, the report draws those named in a finding and
those with the longest, median and shortest outage, and lists the rest.

Server logs are aligned with the timeline through the one instant that `run.json` records on both clocks. Setting the
system clock during a run therefore shifts them.

The longest pause in undisturbed traffic and the worst delay of the lab's own event loop show how much of a result is
due to a busy machine. The page prints on A4, follows light or dark mode, and never relies on colour alone.
"""
