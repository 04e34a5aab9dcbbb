    <!-- OVF cannot name an architecture or a firmware; VirtualBox's own format can. -->
    <vbox:Machine ovf:required="false" version="1.20-macosx" name="skiff" OSType="Debian_arm64"
        uuid="{6f1b0c52-83d4-4b7e-9a35-d20c7e41a9f8}">
      <ovf:Info>An ARM machine with UEFI</ovf:Info>
      <Hardware>
        <Memory RAMSize="1024"/>
        <Firmware type="EFI"/>
        <Display controller="QemuRamFB"/>
        <Network><Adapter slot="0" enabled="true" type="82540EM"><NAT/></Adapter></Network>
        <StorageControllers>
          <StorageController name="SATA" type="AHCI" PortCount="1" Bootable="true">
            <AttachedDevice type="HardDisk" port="0" device="0"><Image uuid="{@UUID@}"/></AttachedDevice>
          </StorageController>
        </StorageControllers>
      </Hardware>
      <Platform architecture="ARM"><RTC localOrUTC="UTC"/><Chipset type="ARMv8Virtual"/><CPU count="1"/></Platform>
    </vbox:Machine>
