"""The guests are not the subject, so the rig uses stand-ins."""

from responders import replace_guests

replace_guests(machines)
