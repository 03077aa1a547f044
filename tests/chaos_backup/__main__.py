import sys

from tests.chaos_backup.campaign import Backups, Options

sys.exit(Backups.parse(Options).main())
